"""Transfer a state between two objects of one process."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

from gridagent.train import CONTEXT
from gridagent.train.rank.inventory import RankState
from gridagent.train.transport.encrypted import ChannelError, KeyPair, Listener, connect
from gridagent.train.transport.fault_injection import Damage
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.negotiation import open_transport
from gridagent.train.transport.pieces import TransferError
from gridagent.train.transport.transfer import receive_state, send_state

TRANSPORTS = ("tcp", "backend")


@contextmanager
def connected(planned: str, at_target: str = "") -> Iterator[tuple[Transport, Transport]]:
    """Yield the source's and the target's end of a transport."""
    with closing(Listener("127.0.0.1", "h")) as listener, ThreadPoolExecutor() as pool:
        keys = KeyPair()
        channel = connect(
            listener.host, listener.port, keys, listener.meet(keys.public, "state"), "h", "state"
        )
        opening = pool.submit(open_transport, channel, planned, CONTEXT.registry, sends=True)
        far = open_transport(listener.accept(60)[1], at_target or planned, CONTEXT.registry, sends=False)
    with closing(opening.result()) as near, closing(far):
        yield near, far


def move(source: RankState, target: RankState, damage: str = "", transport: str = "tcp") -> tuple[Any, Any]:
    """Return the result or exception of the source and of the target."""
    rng = source.rng_entries()  # one process has one set of global generators: read the source's first
    with ThreadPoolExecutor() as pool, connected(transport) as (near, far):
        assert near.describe().transport == transport, near.describe()
        sending = pool.submit(send_state, near, source.inventory(), lambda: rng, Damage(damage))
        try:
            received: Any = receive_state(far, target)
        except (TransferError, ChannelError) as error:
            received = error
            far.close()
        return sending.exception() or sending.result(), received
