"""The codes of refusals, and of a plan's blockers."""

from source import prose, table

from gridagent.errors import HTTP_STATUS
from gridctl.cli.exits import code_for
from gridctl.errors import Refused
from gridctl.model.refusals import MEANINGS

#: Codes that begin as a blocker of a plan.
_BLOCKERS = {
    "state-cannot-move": "a part of the script's state cannot be read or sent; the text names it",
    "foreign-group": "the script has a process group or a CUDA graph whose peers gridctl cannot change",
    "environment": "the spare's environment variables differ from the job's, or cannot be compared",
    "driver-differs": "the spare has another driver, so results may differ in the last bits",
    "NAME-differs": "the spare differs from the rank in the fact NAME, with the same effect",
    "fraction": "the rank or the spare has only a part of a GPU",
    "grown": "the job has shrunk before, so its losses differ in the last bits",
}

_PAGE = """\
# Refusal codes

A refused request changes nothing. Its code is stable, so scripts may rely on it; the text beside it says what
to do. The same codes say why a run ended early; its command then exits with 6.
*Exit* is the [exit code](commands.md#exit-codes) of a
command that is refused, and *Agent* the HTTP status if a node's agent refuses.

{refusals}

## Blockers of a plan

A plan lists everything that speaks against it, with the codes above or these. A blocker that is `fatal`
forbids the plan. With any other, the run may not stay bit-identical.

{blockers}
"""


def page() -> str:
    rows = (
        (f"`{code}`", prose(MEANINGS[code]), int(code_for(Refused(code, ""))), HTTP_STATUS.get(code, ""))
        for code in sorted({*MEANINGS, *HTTP_STATUS})
    )
    return _PAGE.format(
        refusals=table("Code | Meaning | Exit | Agent", rows),
        blockers=table("Code | Meaning", ((f"`{code}`", prose(text)) for code, text in _BLOCKERS.items())),
    )
