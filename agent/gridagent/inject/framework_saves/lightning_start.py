"""Have each process of a job begin a fit as the job's first process did.

With an `OnExceptionCheckpoint`, Lightning resumes unasked from the newest file that it finds. A rank whose
peer has died writes that file in the middle of a step.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from typing import Any

from gridagent.inject.constants import RESUME, SAVES_FOLDER
from gridagent.inject.framework_saves.shield import changed
from gridagent.inject.resume.resume_check import is_young

_fits = itertools.count()


def as_at_first(trainer: Any) -> contextlib.AbstractContextManager[None]:
    """Enclose a fit. If that found no checkpoint in an earlier process, it finds none now.

    An older job without a checkpoint of gridctl's does resume, since it has nothing better.
    """
    number = next(_fits)
    folder = os.environ.get(SAVES_FOLDER)
    kinds = (kind.__name__ for callback in trainer.callbacks for kind in type(callback).__mro__)
    connector = trainer._checkpoint_connector
    choose = getattr(connector, "_parse_ckpt_path", None)
    if not (folder and choose and "OnExceptionCheckpoint" in kinds):
        return contextlib.nullcontext()
    mark = os.path.join(folder, f"fit-{number}-began-afresh")

    def choose_as_at_first(stage: Any, wanted: Any, *args: Any, **kwargs: Any) -> Any:
        loses_little = (
            os.environ.get(RESUME) == "1" or os.environ.get("GRIDAGENT_ROLE") == "spare" or is_young()
        )
        if wanted is None and loses_little and os.path.exists(mark):
            return None
        chosen = choose(stage, wanted, *args, **kwargs)
        if chosen is None:
            with contextlib.suppress(OSError), open(mark, "w", encoding="utf-8"):
                pass
        return chosen

    return changed(connector, _parse_ckpt_path=choose_as_at_first)
