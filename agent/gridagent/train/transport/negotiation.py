"""Open the planned transport between a source and its target, before the pause."""

from contextlib import ExitStack

from gridagent import wire
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.common import device
from gridagent.train.transport.backend import Backend
from gridagent.train.transport.encrypted import EncryptedSocket
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.pair import CONNECT_S, Pair
from gridagent.train.transport.streams import Streams


def job_backend(registry: GroupRegistry) -> str:
    """Return the backend that can send this rank's tensors point to point; "" if there is none."""
    if device.current() is None:
        return "gloo"
    return "nccl" if any(group.has_nccl for group in registry.groups()) else ""  # gloo cannot


def open_transport(
    channel: EncryptedSocket, planned: str, registry: GroupRegistry, *, sends: bool
) -> Transport:
    """Return this end of the transport. Raises `ChannelError`.

    The backend is used only if both ends were told to, and it works. Otherwise both use the encrypted
    streams, and record why.
    """
    timeout_s, streams = channel.timeout_s, Streams(channel)
    transport: Transport = streams
    with ExitStack() as on_error:
        on_error.callback(streams.close)
        channel.settimeout(2 * CONNECT_S)
        streams.widen(sends=sends)
        ours = _obstacle(planned, registry, "source" if sends else "target")
        channel.send_value((ours, job_backend(registry)))
        theirs, backend = channel.receive_value(tuple[str, str])
        why = (
            ours
            or theirs
            or ("" if backend == job_backend(registry) else "the two ends have different backends")
        )
        if not why:
            pair = Pair(channel, sends=sends)
            on_error.callback(pair.close)
            if why := pair.connect(backend):
                pair.close()
            else:
                transport = Backend(streams, pair)
        streams.fallback = why if planned == "backend" else ""
        channel.settimeout(timeout_s)
        on_error.pop_all()
    return transport


def _obstacle(planned: str, registry: GroupRegistry, role: str) -> str:
    """Return why this end cannot use the backend, or ""."""
    if planned != "backend":
        return f"the {role} was not told to use the job's backend: its agent may be older"
    if not job_backend(registry):
        return f"the {role}'s backend cannot send device tensors point to point"
    if (free_bytes := device.free_bytes()) is not None and free_bytes < wire.BACKEND_MEMORY_BYTES:
        return f"the {role} has only {free_bytes / 1e6:.0f} MB of free device memory"
    return ""
