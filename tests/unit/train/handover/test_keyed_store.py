"""A keyed store behaves like torch's own, and refuses what no member wrote."""

import random
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
from torch.distributed import PrefixStore, TCPStore

from gridagent.train.collectives.inner import inner_group
from gridagent.train.collectives.keyed_store import KeyedStore, new_secret, serve_store

HOST, TIMEOUT = "127.0.0.1", timedelta(seconds=120)


class Noting(TCPStore):
    """A client that notes the entries which it writes."""

    def __init__(self, server: TCPStore) -> None:
        super().__init__(HOST, server.port, wait_for_workers=False)
        self.written: dict[str, bytes] = {}

    def set(self, key, value):
        self.written[key] = value
        super().set(key, value)

    def clone(self):
        return self


def test_it_answers_like_torchs_store_when_torch_calls_it() -> None:
    server, draw = serve_store(HOST), random.Random(1)
    keyed = KeyedStore(server, new_secret())
    ours, theirs = PrefixStore("p", keyed).clone(), PrefixStore("p", server)
    assert isinstance(ours._underlying_non_prefix_store, KeyedStore)
    for _ in range(600):
        key, old, new = draw.choice("abc"), draw.choice(["", "1", "2"]), draw.choice("12")
        calls = [("set", key, new), ("add", key, draw.randint(-2, 2)), ("compare_set", key, old, new)]
        calls += [("append", key, new), ("delete_key", key), ("check", [key]), ("multi_set", [key], [new])]
        if theirs.check([key]):
            calls += [("get", key), ("multi_get", [key]), ("wait", [key])]
        name, *args = draw.choice(calls)
        assert getattr(ours, name)(*args) == getattr(theirs, name)(*args), (name, args)
    assert ours.num_keys() == theirs.num_keys()


def test_concurrent_additions_each_get_their_own_number() -> None:
    store = KeyedStore(serve_store(HOST), new_secret())
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda _: store.add("n", 1), range(100))) == list(range(1, 101))


def test_changed_moved_and_foreign_values_are_refused() -> None:
    server = serve_store(HOST)
    plain = Noting(server)
    store, other = KeyedStore(plain, new_secret()), KeyedStore(plain, new_secret())
    for writer, key in ((store, "a"), (store, "b"), (store.within("x"), "a"), (other, "a")):
        writer.set(key, "123456789")
    (name, good), *others = plain.written.items()
    assert b"123456789" not in good
    for bad in (b"", b"7", good[:-1], good + b"0", *dict(others).values()):
        server.set(name, bad)
        for read in (store.get, lambda key: store.add(key, 1), lambda key: store.multi_get([key])):
            with pytest.raises(RuntimeError, match="'a' was not written by a member"):
                read("a")
    server.set("c", "1")
    assert not store.check(["c"])


def test_gloo_connects_through_it_and_refuses_a_changed_address() -> None:
    server, secret = serve_store(HOST), new_secret()
    clients = [Noting(server), Noting(server)]
    stores = [KeyedStore(client, secret) for client in clients]
    with ThreadPoolExecutor(2) as pool:
        groups = list(pool.map(lambda rank: inner_group(stores[rank], rank, 2, TIMEOUT), range(2)))
    values = [torch.ones(1), torch.ones(1)]
    for work in [group.allreduce([value]) for group, value in zip(groups, values, strict=True)]:
        work.wait()
    assert values[0].item() == 2
    for name, value in clients[1].written.items():
        server.set(name, value[::-1])
    with pytest.raises(RuntimeError, match="was not written by a member"):
        inner_group(stores[0], 0, 2, TIMEOUT)


def test_it_listens_at_one_address_only() -> None:
    server = serve_store("127.0.28.1")
    with socket.create_server(("127.0.28.2", server.port)) as beside:  # refused beside a wildcard
        assert beside.getsockname()[1] == server.port
