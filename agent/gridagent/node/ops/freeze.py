"""Freezes: the node refuses operations, with or without a controller, until the scope is thawed."""

from pathlib import Path

import msgspec

from gridagent.common.identity import write_file
from gridagent.errors import ConfigError, Refused
from gridagent.wire import FreezeRequest

#: Allowed in a frozen scope: these restore undisturbed training or do not affect it.
STILL_ALLOWED = frozenset({"handover.abort", "handover.retire", "run.end", "rehearsal.end", "runner.roster"})


class Freezes:
    """Frozen scopes ("fleet" or a job id), persisted. Raises `ConfigError` if the file is damaged."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._scopes: dict[str, FreezeRequest] = {}
        self._saved = True  #: whether the file is up to date
        if path.exists():
            try:
                self._scopes = msgspec.json.decode(path.read_bytes(), type=dict[str, FreezeRequest])
            except (OSError, msgspec.MsgspecError) as error:
                raise ConfigError(
                    f"{path} is damaged ({error}); remove it, then freeze again if needed"
                ) from error

    @property
    def scopes(self) -> list[str]:
        return sorted(self._scopes)

    @property
    def by(self) -> dict[str, str]:
        """Scope -> "who (reason)"."""
        return {scope: f"{freeze.who} ({freeze.reason})" for scope, freeze in sorted(self._scopes.items())}

    def put(self, request: FreezeRequest) -> str:
        """Freeze or thaw a scope at once, even if saving fails. Return the result of `save`."""
        scopes = {scope: freeze for scope, freeze in self._scopes.items() if scope != request.scope}
        if request.frozen:
            scopes[request.scope] = request
        self._scopes, self._saved = scopes, False
        return self.save()

    def save(self) -> str:
        """Write any unsaved change. Return the error text, or "" on success."""
        if not self._saved:
            try:
                write_file(self._path, msgspec.json.encode(self._scopes), 0o600)
            except OSError as error:
                return str(error)
            self._saved = True
        return ""

    def check(self, kind: str, jobs: set[str]) -> None:
        """Raise `Refused` if an operation of this kind on one of these jobs is frozen."""
        for scope in ("fleet", *sorted(jobs)):
            freeze = self._scopes.get(scope)
            if freeze and kind not in STILL_ALLOWED:
                raise Refused(
                    "frozen",
                    f"{scope} was frozen by {freeze.who} ({freeze.reason}); thaw it to allow {kind}",
                )
