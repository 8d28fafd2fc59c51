"""Several paths on loopback. Silent losses need namespaces: real/train/test_lost_links.py."""

import random
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from gridagent.common.home import Home
from gridagent.common.network import cells, multipath
from gridagent.common.network.bundle import Bundle
from gridagent.common.network.paths import address_warnings
from gridagent.errors import ConfigError
from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket, KeyPair, Listener, connect

DEADLINE_S = 120


@pytest.mark.parametrize("seed", range(20))
def test_cells_arrive_once_and_in_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cells, "WINDOW_BYTES", 40)
    monkeypatch.setattr(cells, "CELL_BYTES", 9)
    rng, outbox, inbox = random.Random(seed), cells.Outbox(), cells.Inbox()
    unsent = [*(rng.randbytes(rng.randint(1, 9)) for _ in range(100)), b""]
    wanted, read, flying = b"".join(unsent), b"", {path: [] for path in "abc"}
    for _ in range(10_000):
        path, move = rng.choice("abc"), rng.randrange(12)
        if unsent and outbox.has_room:
            outbox.add(unsent.pop(0))
        if move < 3 and outbox.due:
            flying[path].append(outbox.take(path))
        elif move < 7 and flying[path]:
            inbox.add(*flying[path].pop(0))
        elif move < 10 and (data := inbox.peek()):
            read += (part := data[: rng.randint(1, 9)])
            inbox.consume(len(part))
        elif move == 10:
            outbox.acknowledge(inbox.offset)
        elif move == 11:
            outbox.take_back(path)
            del flying[path][rng.randrange(3) :]  # the rest comes late
    assert (read, inbox.peek()) == (wanted, b"")


def test_a_cell_beyond_the_window_is_refused() -> None:
    with pytest.raises(ValueError, match="window"):
        cells.Inbox().add(2 * cells.WINDOW_BYTES, b"x")


def connections() -> tuple[dict[str, socket.socket], dict[str, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = {name: socket.create_connection(server.getsockname()) for name in "ab"}
        return near, {name: server.accept()[0] for name in "ab"}


def read_all(bundle: Bundle) -> bytes:
    bundle.sock.settimeout(DEADLINE_S)
    with bundle.sock, bundle.sock.makefile("rb") as stream:
        return stream.read()


@pytest.mark.parametrize("broken", "ab")
def test_a_connection_breaks_in_mid_transfer(broken: str) -> None:
    near, far = connections()
    sender, data = Bundle(near), random.Random(0).randbytes(cells.WINDOW_BYTES + 12345)
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(read_all, Bundle(far))
        with sender.sock:
            sender.sock.sendall(data)
            far[broken].shutdown(socket.SHUT_RDWR)
            sender.sock.sendall(data)
        assert reading.result() == 2 * data


@pytest.mark.parametrize(("end", "wanted"), [("b.sock.sendall(b'last')", b"last"), ("os._exit(0)", b"")])
def test_the_stream_ends_with_its_process(end: str, wanted: bytes) -> None:
    near, far = connections()
    descriptors, receiver = [sock.fileno() for sock in near.values()], Bundle(far)
    code = f"""import os, socket
from gridagent.common.network import bundle
bundle._EXIT_S = {DEADLINE_S}
b = bundle.Bundle({{str(fd): socket.socket(fileno=fd) for fd in {descriptors}}})
{end}"""
    with near["a"], near["b"]:
        subprocess.run([sys.executable, "-c", code], pass_fds=descriptors, check=True)
    assert read_all(receiver) == wanted


@pytest.mark.parametrize(("ours", "theirs"), [(0, 1), (1, 0), (1, 2), (2, 2)])
def test_nodes_use_the_addresses_that_both_have(
    ours: int, theirs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRIDAGENT_ADDRESSES", ",".join(["127.0.1.1", "127.0.2.1"][:ours]))
    keys, further = KeyPair(), ["127.0.1.2", "127.0.2.2"][:theirs]
    with closing(Listener("127.0.0.2", "h", further)) as listener:
        arguments = listener.host, listener.port, keys, listener.meet(keys.public, "state"), "h", "state"
        with closing(connect(*arguments, further)) as near, closing(listener.accept(DEADLINE_S)[1]) as far:
            near.send(b"state")
            assert far.receive() == b"state"
    paths = [f"127.0.{net}.1 -> 127.0.{net}.2" for net in range(1 + min(ours, theirs))]
    for end in (near, far):
        assert (end.multipath and end.multipath.paths) == (paths if paths[1:] else None)


def test_the_error_names_every_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRIDAGENT_ADDRESSES", "127.0.1.1")
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.2", 0))
        with pytest.raises(ChannelError, match=r"refused; 127\.0\.1\.1 -> 127\.0\.0\.2: .*refused"):
            connect(*deaf.getsockname(), KeyPair(), KeyPair().public, "h", "state", ["127.0.0.2"])


def test_a_path_is_lost_before_it_greets() -> None:
    with closing(Listener("127.0.0.2", "h", ["127.0.1.2"])) as listener:
        keys = KeyPair()
        secrets = keys.derive(listener.meet(keys.public, "state"), "h", "state")
        sock = socket.create_connection(("127.0.1.2", listener.port))
        sock.sendall(multipath.tag_of(keys.public) + bytes([1, 0b11]))
        near = EncryptedSocket(Bundle({"second": sock}), *secrets, "h")
        with closing(near), closing(listener.accept(DEADLINE_S)[1]) as far:
            near.send(b"state")
            assert far.receive() == b"state"


@pytest.mark.parametrize(
    ("addresses", "why"),
    [
        (["10.1.0.7/24"], "not an IP address"),
        ([""], "not an IP address"),
        (["fe80::1"], "peers cannot connect"),
        (["::"], "peers cannot connect"),
        ([f"10.{net}.0.7" for net in range(1, 9)], "remove 1"),
    ],
)
def test_unusable_addresses_are_refused(tmp_path: Path, addresses: list[str], why: str) -> None:
    (tmp_path / "agent.toml").write_text(f'node = "n"\nlisten = "10.0.0.7:0"\naddresses = {addresses}\n')
    with pytest.raises(ConfigError, match=f"agent.toml: addresses: .*{why}"):
        Home(tmp_path).config()


def test_an_address_counts_once_however_it_is_spelled(tmp_path: Path) -> None:
    further = ["2001:db8::1", "2001:DB8:0::2", "2001:db8::2"]
    (tmp_path / "agent.toml").write_text(f'node = "n"\nlisten = "[2001:DB8::1]:0"\naddresses = {further}\n')
    assert Home(tmp_path).config().all_addresses == ["2001:DB8::1", "2001:db8::2"]
    assert ["more than once" in text for text in address_warnings(["127.0.1.1"] * 2)] == [True]
