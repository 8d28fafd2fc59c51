"""A process group of a source and its target, whose waits can be abandoned.

With a dead peer, an NCCL send or receive spins until its communicator is aborted, the first one blocks in
connecting, and gloo may never wake its waiter. So a helper thread makes every call, on a side stream. The
caller watches the encrypted channel, which closes with the peer's process.
"""

import atexit
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.distributed import TCPStore

from gridagent.train.collectives import nccl, sockets
from gridagent.train.collectives.inner import inner_group, node_address
from gridagent.train.collectives.keyed_store import KeyedStore, new_secret, serve_store
from gridagent.train.common import device, trace
from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket, PeerGoneError

CONNECT_S = 20.0
#: The longest wait for one message. The group's own timeout is longer, so torch's watchdog never acts.
_STALL_S_MAX = 120.0
_POLL_S = 0.02
#: How long a caller waits for the abort, and then for the helper thread, which gloo may never release.
_ABORT_S, _HELPER_S = 5.0, 0.2
#: Large enough for NCCL to use, and so to connect, all its channels.
_PROBE_BYTES = 4 << 20
_T = TypeVar("_T")


class Pair:
    """One end of the group. Messages go from the end that `sends` to the other, in order."""

    def __init__(self, channel: EncryptedSocket, *, sends: bool) -> None:
        self.device = device.current() or torch.device("cpu")
        self._channel, self._sends = channel, sends
        self._group: Any = None
        self._store: Any = None
        self._helper: threading.Thread | None = None
        self._progress_s = 0.0
        self._closed = threading.Event()
        # Started now: no thread can be started while the interpreter exits.
        self._aborter = threading.Thread(target=self._abort_once_closed, name="gridagent-pair", daemon=True)
        self._aborter.start()
        atexit.register(self._close_and_wait)

    def connect(self, backend: str) -> str:
        """Build the group and prove it with a message. Return why that failed at either end, or "".

        Raises `ChannelError` if the channel itself fails.
        """
        timeout, server, why = timedelta(seconds=CONNECT_S), None, ""
        if self._sends:
            server = serve_store(node_address(), timeout=timeout)
            self._channel.send_value((node_address(), server.port))
            self._channel.send(secret := new_secret())
        else:
            host, port = self._channel.receive_value(tuple[str, int])
            secret = bytes(self._channel.receive())

        def build() -> None:
            plain = server or TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout)
            store = self._store = KeyedStore(plain, secret)
            # On a pooled stream of normal priority, a waiting send would block DDP's callbacks.
            settings = nccl.Settings("transport", high_priority=True)
            trace.info("creating a group of source and target on %s", backend)
            group = inner_group(store, 0 if self._sends else 1, 2, timeout, backend, settings)
            group.set_timeout(timedelta(seconds=2 * _STALL_S_MAX))
            self._group = group
            probe = torch.full((_PROBE_BYTES,), int(self._sends), dtype=torch.uint8, device=self.device)
            self.finish(self.start(probe))
            if (probe != 1).any():
                raise ChannelError("its first message arrived damaged")

        try:
            self.run(build, CONNECT_S)
        except (ChannelError, RuntimeError) as error:
            why = str(error).partition("\n")[0] or type(error).__name__
        self._channel.send_value(why)
        theirs: str = self._channel.receive_value(str)
        return "; ".join(sorted({why, theirs} - {""}))

    def run(self, work: Callable[[], _T], stall_s: float | None) -> _T:
        """Return the result of `work`, which calls `start` and `finish`. Any failure closes the pair.

        Raises `PeerGoneError` if the peer is gone, or no message finishes within `stall_s`.
        """
        stall_s = min(stall_s or _STALL_S_MAX, _STALL_S_MAX)
        result: Future[_T] = Future()

        def helper() -> None:
            try:
                with device.after(None, "sends" if self._sends else "receives"):
                    value = work()
                    device.synchronize()
                result.set_result(value)
            except Exception as error:
                result.set_exception(error)

        self._progress_s = time.monotonic()
        self._helper = threading.Thread(target=helper, name="gridagent-pair-helper", daemon=True)
        self._helper.start()
        try:
            while not wait([result], _POLL_S).done:
                if self._closed.is_set() or self._channel.has_ended():
                    raise PeerGoneError("the channel was closed during the transfer")
                if time.monotonic() - self._progress_s > stall_s:
                    raise PeerGoneError(f"the job's backend made no progress for {stall_s:.0f} s")
            return result.result()
        except BaseException:
            self._close_and_wait()
            raise

    def start(self, tensor: Tensor) -> Any:
        """Queue the next message, from or into `tensor`, and return its work."""
        group = self._group
        if self._closed.is_set():  # NCCL would connect a new communicator
            raise PeerGoneError("the transport is closed")
        try:
            return group.send([tensor], 1, 0) if self._sends else group.recv([tensor], 0, 0)
        except RuntimeError as error:
            raise PeerGoneError(f"the job's backend failed: {error}") from error

    def finish(self, work: Any) -> None:
        """Wait until a message has been sent, or has arrived."""
        try:
            work.wait()  # on a device this only orders streams
            device.synchronize()
        except RuntimeError as error:
            raise PeerGoneError(f"the job's backend failed: {error}") from error
        if self._closed.is_set():  # an aborted kernel ends like a finished one
            raise PeerGoneError("the transport is closed")
        self._progress_s = time.monotonic()

    def close(self) -> None:
        """Abort the group in the background."""
        self._closed.set()

    def _close_and_wait(self) -> None:
        self.close()
        self._aborter.join(_ABORT_S)

    def _abort_once_closed(self) -> None:
        self._closed.wait()
        group, self._group = self._group, None
        if group is not None:
            # With more than one, the script made a group at the same moment, and one of them is the job's.
            if len(connections := sockets.for_groups([group])) == 1:
                sockets.sever(connections)
            with suppress(RuntimeError):
                nccl.abort([group])
        if self._helper is not None and self._helper.is_alive():
            self._helper.join(_HELPER_S)
        del group
        self._store = None
        atexit.unregister(self._close_and_wait)
