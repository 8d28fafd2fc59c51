"""Transfer a state between two objects of one process."""

import socket
import threading
from typing import Any

from gridagent.train.state.inventory import RankState
from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket
from gridagent.train.transport.fault_injection import Damage
from gridagent.train.transport.transfer import TransferError, receive_state, send_state

KEY = bytes(range(39))


OTHER = bytes(range(1, 40))


def move(source: RankState, target: RankState, damage: str = "") -> tuple[Any, Any]:
    """Transfer over a socket pair; return the result or exception of the source and of the target."""
    ends = socket.socketpair(socket.AF_UNIX)
    near, far = (
        EncryptedSocket(_tcp(ends[0]), KEY, OTHER, "ho"),
        EncryptedSocket(_tcp(ends[1]), OTHER, KEY, "ho"),
    )
    spoil = Damage(damage)
    sent: list[Any] = []
    state = source.rng_entries()

    def send() -> None:
        try:
            sent.append(send_state(near, spoil.entries(source.inventory()), lambda: state, spoil.sending))
        except ChannelError as error:
            sent.append(error)

    thread = threading.Thread(target=send)
    # One process has one set of global generators: the source must have read its own first.
    thread.start()
    try:
        received: Any = receive_state(far, target)
    except (TransferError, ChannelError) as error:
        received = error
        far.close()
    thread.join()
    near.close()
    far.close()
    return sent[0], received


def _tcp(sock: socket.socket) -> Any:
    """Wrap one end of a socket pair so that it ignores the TCP option, which it does not support."""

    class Quiet:
        def setsockopt(self, *_: Any) -> None: ...
        def __getattr__(self, name: str) -> Any:
            return getattr(sock, name)

    return Quiet()
