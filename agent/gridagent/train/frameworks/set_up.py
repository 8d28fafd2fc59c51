"""An error in an adapter's own set-up must not reach the script, which then trains without handover."""

import contextlib
import logging
from types import TracebackType

from gridagent.train.common.support import missing
from gridagent.train.frameworks.run import is_warming
from gridagent.train.rank.context import CONTEXT

_log = logging.getLogger("gridagent.train")


class Unsupported(Exception):
    """The adapter cannot serve this release or this script. The message says why."""


def require(package: str, *needs: tuple[object, str]) -> None:
    """Raise `Unsupported` unless each object has the names that follow it."""
    if why := missing(package, needs):
        raise Unsupported(why)


class SetUp(contextlib.AbstractContextManager["SetUp"]):
    """Encloses gridagent's own preparations, and none of the script's code. An error becomes `why`.

    Look up the framework's private names before making the session: the agent takes a session that is closed
    again for a finished training run.
    """

    def __init__(self, package: str) -> None:
        self._package = package
        self.why = ""  #: why the script trains without handover; "" if nothing has failed

    def __enter__(self) -> "SetUp":
        self._had_session = CONTEXT.session is not None
        return self

    def __exit__(
        self, _kind: type[BaseException] | None, error: BaseException | None, _trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, Exception):
            return False
        if isinstance(error, Unsupported):
            self.why = str(error)
            return True
        # Without its session, such a process would train from the first step as if it had the job's state.
        if is_warming() or CONTEXT.waits_for_checkpoint:
            return False
        _log.debug("the adapter's set-up has failed", exc_info=error)
        self.why = f"gridagent's adapter for {self._package} has failed ({type(error).__name__}: {error})"
        if (session := CONTEXT.session) is not None and not self._had_session:
            session.close()
        return True
