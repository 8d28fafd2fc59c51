"""The controller's API for rehearsals."""

from gridctl.client.api import PLAN_S, Client, _path
from gridctl.model.plans import Gate
from gridctl.model.recovery.rehearsals import Preview, Rehearsal, RehearsalRequest


class Rehearsals:
    """Raises what `Client` raises."""

    def __init__(self, client: Client) -> None:
        self._call = client.call

    def preview(self, request: RehearsalRequest) -> Preview:
        """Check the request with its nodes, and start nothing."""
        return self._call("POST", "/v1/rehearsal/preview", Preview, request, PLAN_S)

    def start(self, request: RehearsalRequest) -> Rehearsal:
        """Start a rehearsal and return at once."""
        return self._call("POST", "/v1/rehearsal/start", Rehearsal, request, PLAN_S)

    def stop(self, name: str, gate: Gate) -> Rehearsal:
        """Stop a rehearsal, and return it once its nodes are cleaned up."""
        return self._call("POST", f"/v1/rehearsal/{_path(name)}/stop", Rehearsal, gate, PLAN_S)

    def record(self, rehearsal: Rehearsal) -> Rehearsal:
        """Journal the result of a local rehearsal."""
        return self._call("POST", "/v1/rehearsal/record", Rehearsal, rehearsal)
