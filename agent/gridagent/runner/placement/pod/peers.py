"""Exchange views with the Job's other pods. The listener only tells: it reads nothing from a client."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

import msgspec

from gridagent.runner.placement.notices import TIMEOUT_S
from gridagent.runner.placement.pod.layout import Layout
from gridagent.runner.placement.pod.ledger import View
from gridagent.runner.spec import LaunchError

_VIEW_BYTES_MAX = 16 << 20
_THREADS = 32


class Peers:
    """Serves this pod's view from a thread, and polls the views of other pods.

    The constructor listens on the pod's address, and raises `LaunchError` if it cannot.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._told = b""
        #: Where each pod last answered: training must not depend on the cluster's DNS, nor load it.
        self._addresses: dict[int, str] = {}
        self._pool = ThreadPoolExecutor(_THREADS)
        self.errors: dict[int, str] = {}  #: why a pod did not answer the last time
        self.unscheduled: set[int] = set()  #: pods that have never answered, and have no name in DNS
        family = socket.AF_INET6 if ":" in layout.address else socket.AF_INET
        try:
            self._listener = socket.create_server((layout.address, layout.port), family=family)
        except OSError as error:
            raise LaunchError(
                f"cannot listen on {layout.address}, port {layout.port}: {error.strerror}; check POD_IP, or"
                " set another MASTER_PORT"
            ) from error
        threading.Thread(target=self._serve, daemon=True).start()

    def publish(self, view: View) -> None:
        """Answer with this view from now on."""
        self._told = msgspec.json.encode(view)

    def poll(self, indexes: Iterable[int]) -> list[View]:
        """Return the views of those pods that answer."""
        return [view for view in self._pool.map(self._query, indexes) if view]

    def _query(self, index: int) -> View | None:
        for host in filter(None, (self._addresses.get(index), self._layout.hosts[index])):
            try:
                with socket.create_connection((host, self._layout.port), TIMEOUT_S) as connection:
                    address = connection.getpeername()[0]
                    with connection.makefile("rb") as answer:
                        view = msgspec.json.decode(answer.read(_VIEW_BYTES_MAX), type=View)
            except (OSError, ValueError, msgspec.MsgspecError) as error:
                self.errors[index] = str(error)
                self._note_name(index, error)
                continue
            self.unscheduled.discard(index)
            if (view.job_uid, view.index) == (self._layout.job_uid, index):
                self._addresses[index] = address
                self.errors.pop(index, None)
                return view
            self.errors[index] = "another pod has its address"
        return None

    def _note_name(self, index: int, error: Exception) -> None:
        has_no_name = isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME
        if has_no_name and index not in self._addresses:
            self.unscheduled.add(index)
        else:
            self.unscheduled.discard(index)

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:  # out of descriptors: the others ask again
                time.sleep(TIMEOUT_S)
                continue
            with connection, contextlib.suppress(OSError):
                connection.settimeout(TIMEOUT_S)
                connection.sendall(self._told)
