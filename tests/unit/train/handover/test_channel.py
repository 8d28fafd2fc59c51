"""Encrypted channels: only the expected peer connects, and only its frames are accepted, in order."""

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket, KeyPair, Listener, connect

HANDOVER = "ho-1"


@contextmanager
def channel(
    handover: str = HANDOVER, purpose: str = "state"
) -> Iterator[tuple[EncryptedSocket, EncryptedSocket]]:
    """Open a channel as two processes would; yield the caller's end and the listener's end."""
    with closing(Listener("127.0.0.1", HANDOVER)) as listener:
        pair = KeyPair()
        public = listener.meet(pair.public, "state")
        near = connect(listener.host, listener.port, pair, public, handover, purpose)
        key, far = listener.accept(5.0)
        assert key == pair.public
        try:
            yield near, far
        finally:
            near.close()
            far.close()


def test_both_ends_share_a_key_id_that_no_other_channel_has() -> None:
    with channel() as (near, far), channel() as (other, _):
        assert near.key_id == far.key_id
        assert len({near.key_id, other.key_id, ""}) == 3


@settings(max_examples=20)
@given(st.lists(st.binary(max_size=100), min_size=1, max_size=5))
def test_frames_arrive_both_ways(frames: list[bytes]) -> None:
    with channel() as (near, far):
        for frame in frames:
            near.send(frame)
            far.send(frame[::-1], last=True)
        assert [far.receive() for _ in frames] == frames
        assert [near.receive() for _ in frames] == [frame[::-1] for frame in frames]


def test_two_threads_send_at_once() -> None:
    """A donor replica's training thread sends its metrics while the driver's thread answers."""
    frames = [bytes([number]) * 100_000 for number in range(200)]
    with ThreadPoolExecutor(2) as pool, channel() as (near, far):
        pool.map(near.send, frames)
        assert sorted(far.receive() for _ in frames) == frames


@pytest.mark.parametrize(("handover", "purpose"), [("ho-2", "state"), (HANDOVER, "star")])
def test_keys_are_bound_to_one_transfer_and_one_purpose(handover: str, purpose: str) -> None:
    with channel(handover, purpose) as (near, far):
        near.send(b"hello")
        with pytest.raises(ChannelError, match="encrypted for another transfer"):
            far.receive()


def forwarded(frames: list[bytes], order: list[int]) -> list[bytes]:
    """Return what arrives if the network delivers the encrypted frames in this order."""
    key, back = bytes(range(39)), bytes(range(1, 40))
    with socket.create_server(("127.0.0.1", 0)) as server:
        near, out = socket.create_connection(server.getsockname()), server.accept()[0]
        put, far = socket.create_connection(server.getsockname()), server.accept()[0]
    with near, out, put, far:
        sender = EncryptedSocket(near, key, back, HANDOVER)
        encrypted = [out.recv(sender.send(frame), socket.MSG_WAITALL) for frame in frames]
        for index in order:
            put.sendall(encrypted[index])
        put.shutdown(socket.SHUT_WR)
        receiver = EncryptedSocket(far, back, key, HANDOVER)
        return [receiver.receive() for _ in order]


@pytest.mark.parametrize(
    "order", [[1, 0], [0, 0], [0, 2], [1]], ids=["swapped", "repeated", "dropped", "late"]
)
def test_frame_order_is_authenticated(order: list[int]) -> None:
    frames = [b"a", b"b", b"c"]
    assert forwarded(frames, [0, 1, 2]) == frames
    with pytest.raises(ChannelError, match="changed, repeated, reordered"):
        forwarded(frames, order)


def test_a_closed_peer_is_distinguished_from_a_silent_one() -> None:
    with channel() as (near, far):
        far.settimeout(0.05)
        with pytest.raises(ChannelError):
            far.receive()
        far.settimeout(5.0)
        near.close()
        with pytest.raises(ChannelError, match="closed the channel"):
            far.receive()


def test_an_unknown_client_does_not_block_the_expected_peer() -> None:
    with closing(Listener("127.0.0.1", HANDOVER)) as listener:
        with socket.create_connection((listener.host, listener.port)) as stranger:
            stranger.sendall(b"x" * 32)
            pair = KeyPair()
            public = listener.meet(pair.public, "state")
            made: list[EncryptedSocket] = []
            caller = threading.Thread(
                target=lambda: made.append(
                    connect(listener.host, listener.port, pair, public, HANDOVER, "state")
                )
            )
            caller.start()
            _, far = listener.accept(5.0)
            caller.join()
            assert stranger.recv(1) == b""
        made[0].send(b"it is me")
        assert far.receive() == b"it is me"
        far.close()
        made[0].close()


def test_accept_times_out_without_a_peer() -> None:
    with closing(Listener("127.0.0.1", HANDOVER)) as listener, pytest.raises(ChannelError, match="in time"):
        listener.accept(0.05)


def test_an_invalid_public_key_is_refused() -> None:
    with pytest.raises(ChannelError, match="not usable"):
        KeyPair().derive(bytes(32), HANDOVER, "state")
