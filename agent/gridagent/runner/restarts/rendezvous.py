"""The address at which the ranks of a job's next attempt meet."""

import socket

from gridagent.wire.runner import Rendezvous


class RendezvousPort:
    """Holds a free port on `host` from the stop of one attempt until the start of the next."""

    def __init__(self, host: str, family: socket.AddressFamily) -> None:
        self._host = host
        self._family = family
        self._socket: socket.socket | None = None

    def reserve(self) -> Rendezvous:
        """Reserve a port in place of any earlier one. Raises `OSError`."""
        self.release()
        self._socket = socket.socket(self._family)
        self._socket.bind(("", 0))  # torch's store binds every address
        return Rendezvous(self._host, self._socket.getsockname()[1])

    def release(self) -> None:
        if self._socket:
            self._socket.close()
        self._socket = None
