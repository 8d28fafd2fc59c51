"""Rank 0 sends to rank 1 over the transport that TRANSPORT names. Run by device_cases.py."""

import os
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from gridagent.train import CONTEXT
from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.transport import pair, partial
from gridagent.train.transport.encrypted import ChannelError, KeyPair, Listener, connect
from gridagent.train.transport.negotiation import open_transport
from gridagent.train.transport.pieces import destinations_in, manifest_of


def opened(sends, planned):
    store = dist.distributed_c10d._get_default_store()
    if sends:
        store.set("caller", (keys := KeyPair()).public)
        channel = connect("127.0.0.1", int(store.get("port")), keys, store.get("callee"), "h", "state")
    else:
        listener = Listener("127.0.0.1", "h")
        store.set("port", str(listener.port))
        store.set("callee", listener.meet(store.get("caller"), "state"))
        channel = listener.accept(60)[1]
    return open_transport(channel, planned, CONTEXT.registry, sends=sends)


def arrives_after_queued_work(transport, sends, live, value):
    with torch.Stream():  # as a script that trains on a stream of its own
        device.module()._sleep(200_000_000)
        for entry in live.values():
            entry.data.fill_(value if sends else 0)
        if sends:
            partial.send_over(transport, partial.Head("ended"), list(live.values()))
        else:
            partial.receive_beside(transport, partial.receive(transport.channel), live)
        assert all((entry.data == value).all() for entry in live.values())


def run(own):
    device.bind(own)
    dist.init_process_group("grid")
    sends, planned, broken = dist.get_rank() == 0, os.environ["TRANSPORT"], "SIM_FABRIC" in os.environ
    with patch.object(pair, "CONNECT_S", 2.0 if broken else 60.0):
        transport = opened(sends, planned)
    used = transport.describe()
    assert (used.transport, bool(used.fallback)) == ("tcp" if broken else planned, broken), used
    live = {str(n): StateEntry(str(n), "parameters", torch.zeros(1 << 20, device=own)) for n in range(24)}
    device.synchronize_all()
    with patch.object(device, "pinned", side_effect=AssertionError("pinned during a transfer")):
        arrives_after_queued_work(transport, sends, live, 1)
        with patch.object(device, "free_bytes", return_value=0):  # so the tensors wait on the host
            arrives_after_queued_work(transport, sends, live, 2)
    entries = list(live.values())
    if not sends:
        transport.receive(destinations_in(live, manifest_of(entries)), None, lambda *_: os._exit(0))
    with pytest.raises(ChannelError):
        transport.send(entries)
    device.synchronize_all()  # no kernel still waits for the dead peer
