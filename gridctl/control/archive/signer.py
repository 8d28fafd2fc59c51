"""Sign the journal's hash chain soon after start and then hourly, if the audit key is in the keyring."""

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from gridctl.ha.shared import audit_key
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.records import Audit
from gridctl.trust import TrustError
from gridctl.trust.checkpoints import AuditKey, append

EVERY_S = 3600.0
#: Soon after the start, since a controller on a laptop may never be an hour old.
FIRST_S = 120.0
#: A keyring that prompts for a password may block indefinitely. Log a warning after this long.
KEYRING_WARN_S = 10.0

log = logging.getLogger("gridctl.control")


class JournalSigner:
    """One per controller. Signs nothing without the key, which `gridctl audit sign` creates."""

    def __init__(self, home: Home, state: JournalState, clock: Callable[[], float] = time.monotonic) -> None:
        self._home, self._state = home, state
        self._clock = clock
        self._due_s = clock() + FIRST_S
        self._seq = 0  #: seq of the last signature's record
        self._lookup_started_s = 0.0
        self._key_lookup: Future[AuditKey | None] | None = None
        self.problem = ""

    async def tick(self) -> None:
        """Sign if a signature is due and the journal has grown. Raises `Refused` on a journal error."""
        if self._key_lookup is None:
            if self._clock() < self._due_s or self._state.seq <= self._seq:
                return
            self._lookup_started_s = self._clock()
            self._due_s = self._lookup_started_s + EVERY_S
            if self._home.job and not self._home.checkpoints.exists():  # unasked, a keyring must not prompt
                return
            if self._state.damage:
                self._report_problem("its hash chain is broken; see `gridctl audit verify`")
                return
            self._key_lookup = _fetch_key_in_thread(self._home)
        if not self._key_lookup.done():
            if self._clock() > self._lookup_started_s + KEYRING_WARN_S:
                self._report_problem("the keyring does not answer")
            return
        answer, self._key_lookup = self._key_lookup, None
        try:
            key = answer.result()
            if key is None:
                self._report_problem("there is no audit key yet; create one with `gridctl audit sign`")
                return
            self._sign(key)
        except TrustError as error:
            self._report_problem(str(error))
        except OSError as error:
            self._report_problem(f"{self._home.checkpoints} cannot be written: {error.strerror}")

    def _sign(self, key: AuditKey) -> None:
        state = self._state
        checkpoint = key.sign(state.seq, state.head, time.time())
        append(self._home.checkpoints, checkpoint)
        text = f"journal signed at record {checkpoint.seq} with key {key.id}"
        record = state.write(Audit.of(checkpoint, what="checkpoint", text=text))
        self._seq, self.problem = record.seq, ""

    def _report_problem(self, problem: str) -> None:
        if problem != self.problem:
            log.warning("the journal is not signed: %s", problem)
        self.problem = problem


def _fetch_key_in_thread(home: Home) -> "Future[AuditKey | None]":
    """Fetch the key in a daemon thread, so that a hung keyring blocks neither the executor nor exit."""
    answer: Future[AuditKey | None] = Future()

    def fetch_key() -> None:
        try:
            answer.set_result(audit_key(home, make=False))
        except BaseException as error:
            answer.set_exception(error)

    threading.Thread(target=fetch_key, name="keyring", daemon=True).start()
    return answer
