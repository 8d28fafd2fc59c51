"""The network between a host and its guests. Most launches need no TLS, so that is imported late."""

import socket
from collections.abc import Callable
from typing import TYPE_CHECKING

from gridctl.launch import address

if TYPE_CHECKING:
    from gridctl.launch.hosting.channel import Channel, Identity, Listener


class Peers:
    """This machine's sockets. Methods raise `OSError`."""

    def connect(self, host: str, port: int) -> "Channel":
        """See `Channel.to`."""
        from gridctl.launch.hosting.channel import Channel

        return Channel.to(host, port)

    def bind(self, port: int, *, may_share: bool = False) -> socket.socket:
        """See `address.bound_everywhere`."""
        return address.bound_everywhere(port, may_share=may_share)

    def new_identity(self) -> "Identity":
        from gridctl.launch.hosting.channel import Identity

        return Identity()

    def listen(
        self, bound: socket.socket, identity: "Identity", serve: Callable[["Channel"], None]
    ) -> "Listener":
        from gridctl.launch.hosting.channel import Listener

        return Listener(bound, identity, serve)

    def is_private(self, peer: str) -> bool:
        return address.is_private(peer)
