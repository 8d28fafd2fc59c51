"""Journal what `rulings.rule` has answered, whoever has asked it."""

import msgspec

from gridagent.wire.rulings import Ruling
from gridctl.journal.state import JournalState
from gridctl.model.records import Note


def journal_ruling(state: JournalState, job: str, ruling: Ruling, occasion: str, incident: str = "") -> None:
    """Journal a ruling with its evidence, once for each `occasion`. Raises `Refused`.

    It names its incident only in its key, since the timeline has the action itself.
    """
    note = Note(
        job=job, text=ruling.text, ruling=msgspec.to_builtins(ruling), key=["ruling", incident, occasion]
    )
    state.write_once(note)
