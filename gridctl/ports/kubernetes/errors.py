"""The ways in which a call to the API server fails."""

from gridctl.errors import NoResponse, Refused


class KubeUnreachable(NoResponse):
    """The API server gave no reliable reply. A requested change may still have been made."""


class KubeRefused(Refused):
    """The API server rejected the request with this HTTP `status`, e.g. 404, 409 or 429."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__("kubernetes-refused", text)
        self.status = status


class KubeForbidden(KubeRefused):
    """A permission is missing; the text names it."""
