"""Encrypted channels between two namespaces, while links fail. argv: a case, mptcp or streams, a link."""

import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from gridagent.train.transport.encrypted import EncryptedSocket, KeyPair, Listener, PeerGoneError, connect
from support.fleets.links import Links, addresses

DEADLINE_S = 120
FRAMES = [random.Random(seed).randbytes(1 << 20) for seed in range(24)]
PATHS = [f"{ours} -> {theirs}" for ours, theirs in zip(addresses(1), addresses(2), strict=True)]


def channel(links: Links) -> tuple[EncryptedSocket, EncryptedSocket]:
    os.environ["GRIDAGENT_ADDR"], os.environ["GRIDAGENT_ADDRESSES"] = addresses(1)
    host, *further = addresses(2)
    with links.on(2):
        listener, keys = Listener(host, "h", further), KeyPair()
    with closing(listener):
        public = listener.meet(keys.public, "state")
        near = connect(host, listener.port, keys, public, "h", "state", further, try_mptcp=listener.mptcp)
        ends = near, listener.accept(DEADLINE_S)[1]
    for end in ends:
        end.settimeout(DEADLINE_S)
    return ends


def carry(links: Links, near: EncryptedSocket, far: EncryptedSocket, drop: int | None = None) -> list[int]:
    """Send the frames and an answer, and return the bytes that each link carried."""
    before = links.received_bytes(2)
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(lambda: [near.send(frame) for frame in FRAMES])
        for number, frame in enumerate(FRAMES):
            assert far.receive() == frame
            if number == 2 and drop is not None:
                links.drop(drop)
        sending.result()
    far.send(b"all here")
    assert near.receive() == b"all here"
    return [now - then for now, then in zip(links.received_bytes(2), before, strict=True)]


def lose(links: Links, near: EncryptedSocket, far: EncryptedSocket, link: int) -> None:
    carry(links, near, far, link)
    assert any(PATHS[link] in near.lost_paths() or not carry(links, near, far) for _ in range(50))


def in_mid_transfer(links: Links, mechanism: str, link: int) -> None:
    near, far = channel(links)
    for end in (near, far):
        assert (end.multipath.mechanism, end.multipath.paths, end.lost_paths()) == (mechanism, PATHS, [])
    lose(links, near, far, link)
    near.send(b"farewell")
    near.close()
    assert far.receive() == b"farewell"
    with pytest.raises(PeerGoneError, match="closed"):
        far.receive()


def while_idle(links: Links, _: str, link: int) -> None:
    near, far = channel(links)
    links.drop(link)
    carry(links, far, near)


def from_the_start(links: Links, _: str, link: int) -> None:
    links.drop(link)
    near, far = channel(links)
    assert (near.multipath.mechanism, near.lost_paths()) == ("streams", [PATHS[link]])
    carry(links, near, far)


def one_after_the_other(links: Links, _: str, link: int) -> None:
    near, far = channel(links)
    lose(links, near, far, link)
    assert near.lost_paths() == [PATHS[link]]
    links.restore(link)
    assert any(carry(links, near, far)[link] > 6 << 20 for _ in range(100)), "it is not used again"
    lose(links, near, far, 1 - link)


def with_its_carrier(links: Links, _: str, link: int) -> None:
    near, far = channel(links)
    carry(links, near, far)
    links.run(1, f"ip link set link{link} down")
    assert any(carry(links, near, far) and near.lost_paths() == [PATHS[link]] for _ in range(50))


if __name__ == "__main__":
    with Links() as made:
        made.limit(400)
        made.use_mptcp(sys.argv[2] == "mptcp")
        globals()[sys.argv[1]](made, sys.argv[2], int(sys.argv[3]))
