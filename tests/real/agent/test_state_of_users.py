"""A root agent keeps each user's snapshots and checkpoints from every other user."""

import hashlib
import os
import re
import secrets
import selectors
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import msgspec
import pytest
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.home import AgentConfig, Home
from gridagent.common.local import framing
from gridagent.inject.memfd import memfd_create
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.node.checkpoint.server import GUEST_CONNECTIONS_MAX, GUEST_MESSAGE_BYTES_MAX
from gridagent.node.checkpoint.snapshot_file import WriterKeys
from gridagent.node.checkpoint.tiers import TierStores
from gridagent.node.ops.snapshot_store import SnapshotStore
from gridagent.node.users.names import job_of, session_of
from gridagent.wire.protection import EscrowKey, SnapshotKey, SnapshotOffer
from gridctl.assess.checkpoints import Marks, assemble
from gridctl.trust.escrow import Escrow
from support.fleets import agents
from support.services.unix_users import ALICE, BOB, User, open_folder

CONNECT = "import socket, sys\nfor fd in sys.argv[2:]: socket.socket(fileno=int(fd)).connect(sys.argv[1])"
WEIGHTS = b"weights of alice"


def connected(user: User, path, count: int = 1) -> list[socket.socket]:
    """Return connections that the user has made."""
    made = [socket.socket(socket.AF_UNIX) for _ in range(count)]
    numbers = [one.fileno() for one in made]
    user.run(sys.executable, "-c", CONNECT, path, *numbers, pass_fds=numbers, check=True)
    for one in made:
        one.settimeout(agents.DEADLINE_S)
    return made


class Rank:
    """A user's rank 0, with a connection to the agent and one to its checkpoint server."""

    def __init__(self, agent: agents.Agent, user: User) -> None:
        self.agent, self.job = agent, job_of(user.uid, f"j{secrets.token_hex(4)}")
        self.session = session_of(user.uid, secrets.token_hex(4))
        (self.link,) = connected(user, agent.home / "agent.sock")
        self._unframer = framing.Unframer(at_agent=False)
        self.report()
        self.vault = RpcConnection(path := self.ask("vault").value)
        self.vault.close()
        (self.vault.socket,) = connected(user, path)

    def close(self) -> None:
        self.link.close()
        self.vault.close()

    def report(self, **protection) -> wire.Protection:
        """Report these settings, and return what the controller hears."""
        about = {"job": self.job, "rank": 0, "world_size": 1, "protection": wire.Protection(**protection)}
        self.link.sendall(framing.frame(wire.Hello(session=self.session, pid=0, role="rank", **about)))
        self.ask("vault")  # answered after the report was read
        return self.agent.fleet.known(self.agent, self.session).protection

    def ask(self, kind: str, **args) -> wire.Answer:
        self.link.sendall(framing.frame(wire.Ask(id=1, kind=kind, args=args)))
        return self._receive()

    def obey(self, kind: str, args: dict, work=dict) -> None:
        """Have an operator send a command, and reply with the result of `work`."""
        args = {**args, "session": self.session, "sessions": [self.session]}
        with ThreadPoolExecutor() as pool:
            status = pool.submit(self.agent.client().op, kind, args, job=self.job)
            self.link.sendall(framing.frame(wire.Reply(id=self._receive().id, ok=True, value=work())))
        assert status.result().error == ""

    def _receive(self):
        while data := self.link.recv(65536):
            if messages := list(self._unframer.feed(data)):
                return messages[0]
        raise EOFError(self.agent.log)


@pytest.fixture(scope="module")
def agent():
    with open_folder() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr("tempfile.tempdir", str(folder))
        with agents.fleet() as fleet:
            patch.undo()
            fleet.root.chmod(0o755)
            yield fleet.agent("n1", f'snapshot_memory = "{fleet.root}"\n').start()


@pytest.fixture
def ranks(agent):
    agent.client().lease()
    with closing(Rank(agent, ALICE)) as alice, closing(Rank(agent, BOB)) as bob:
        yield alice, bob


@pytest.fixture
def escrow(tmp_path):
    return Escrow(tmp_path, "red")


def replicating(rank: Rank) -> tuple[wire.Replication, wire.Snapshot, str]:
    order = wire.Replication(secrets.token_hex(8), wire.Cadence(5, 5))
    rank.obey("job.replicate", wire.plain(order))
    assert rank.report(replication=order).replication == order
    return order, wire.Snapshot(order.series, 0, 0, 5), rank.ask("shelf", series=order.series).value


def test_a_snapshot_and_its_key_reach_only_the_process_that_the_operator_names(agent, ranks, escrow):
    alice, bob = ranks
    order, taken, shelf = replicating(alice)
    ALICE.run("touch", f"{shelf}/0.draft", check=True)
    about = SnapshotKey(EscrowKey("red", escrow.public()), taken.name, 0)
    with open(f"{shelf}/0.draft", "wb") as file, WriterKeys().encrypting(file, about) as content:
        content.write(WEIGHTS)
    assert alice.ask("snapshot", **wire.plain(taken)).error == ""

    assert bob.report(replication=order).replication is None
    assert "not configured" in bob.ask("snapshot", **wire.plain(taken)).error
    assert bob.ask("shelf", series=order.series).value != shelf

    op = agent.client().op
    stored = op("snapshot.list", {"series": order.series}).value[0]
    op("snapshot.fetch", {"snapshot": stored, "node": "n1", "url": agent.url})

    offer = {"snapshot": stored, "is_signed": True}
    (wanted,) = agent.fleet.root.glob(f"**/{order.series}/0.wanted")
    genuine = wanted.read_bytes()
    planted = agent.fleet.root / "planted"
    with planted.open("wb") as file, WriterKeys().encrypting(file, about) as content:
        content.write(WEIGHTS)
    signature = genuine[planted.stat().st_size :]
    for forged in (WEIGHTS, planted.read_bytes(), planted.read_bytes() + signature):
        wanted.write_bytes(forged)
        assert re.search("not signed by this fleet|of another snapshot", op("snapshot.offer", offer).error)
    wanted.write_bytes(genuine)

    def unlock_and_join() -> None:
        asked = msgspec.convert(op("snapshot.offer", offer).value, SnapshotOffer)
        terms = wire.Terms(asked.offer, "n1", "red", taken.name, time.time() + 600, "not_attested")
        release = {"release": wire.plain(wire.Release(terms, escrow.release([asked.key], terms), []))}
        assert op("snapshot.unlock", release).error == ""
        assert "stale key" in op("snapshot.unlock", release).error
        me = wire.Member(role="target", rank=0, node="n1", url=agent.url, session=alice.session)
        store = wire.ChairOffer(agent.address, 0, "")
        join = wire.HandoverJoin("h-1", alice.job, 0, 1, me, me, [me], store, back_to=taken)
        alice.obey("handover.join", wire.plain(join))

    unlock_and_join()
    assert [rank.ask("snapshot_key").ok for rank in (bob, alice, alice)] == [False, True, False]
    ALICE.run("test", "-r", f"{shelf}/0.wanted", check=True)
    files = [f"{shelf}/0.wanted", *agent.fleet.root.glob(f"**/{order.series}/*.snapshot")]
    assert BOB.run("cat", *files).stderr.count("Permission denied") == len(files) > 1

    op("snapshot.fetch", {"snapshot": stored, "node": "n1", "url": agent.url})
    unlock_and_join()
    op("run.end")
    assert "no key was released" in alice.ask("snapshot_key").error
    op("snapshot.free", {"series": order.series})
    assert not os.path.exists(shelf)


def test_only_a_users_own_file_and_the_ordered_settings_are_accepted(agent, ranks):
    alice, _ = ranks
    order, taken, shelf = replicating(alice)
    for command in (["ln", "-s", agent.trust / "node.key"], ["mkfifo"], ["truncate", "-s", "8T"], ["mkdir"]):
        ALICE.run(*command, f"{shelf}/0.draft", check=True)
        assert "0.draft" in alice.ask("snapshot", **wire.plain(taken)).error
    assert agent.client().op("snapshot.list", {"series": order.series}).value == []
    assert alice.report(replication=replace(order, buddy="n1", buddy_url=agent.url)).replication is None


def test_a_rank_that_cannot_see_its_shelf_is_sent_only_its_own_files(agent, ranks):
    def sent(kind: str) -> int:
        alice.link.sendall(framing.frame(wire.Ask(id=1, kind=kind, args=wire.plain(taken))))
        return socket.recv_fds(alice.link, 65536, 1)[1][0]

    alice, bob = ranks
    _, taken, shelf = replicating(alice)
    assert "not configured" in bob.ask("draft", **wire.plain(taken)).error
    with open(sent("draft"), "wb") as file:
        file.write(WEIGHTS)
    assert alice.ask("snapshot", **wire.plain(taken)).error == ""

    for command in (["ln", "-sf", agent.trust / "node.key"], ["mkfifo"], ["mkdir"]):
        ALICE.run(*command, f"{shelf}/0.wanted", check=True)
        assert "0.wanted" in alice.ask("wanted", **wire.plain(taken)).error
        ALICE.run("rm", "-r", f"{shelf}/0.wanted", check=True)
    ALICE.run("sh", "-c", f"echo fetched >{shelf}/0.wanted", check=True)
    assert not bob.ask("wanted", **wire.plain(taken)).ok
    with open(sent("wanted"), "rb") as file:
        assert (file.read(), os.listdir(shelf)) == (b"fetched\n", [])


def test_a_checkpoint_is_written_and_read_by_its_user_only(agent, ranks, escrow):
    alice, bob = ranks
    order = wire.Checkpointing(secrets.token_hex(8), "red", escrow.public(), wire.Schedule(1))
    alice.obey("job.checkpoint", wire.plain(order))
    assert [bool(rank.report(saving=wire.Saving(order)).saving) for rank in ranks] == [True, False]
    shard = wire.Shard(alice.job, order, 0, 1, 0, 1, time.time(), owner=wire.Owner(0, 0))

    def save(rank: Rank, shard: wire.Shard, *tiers: str, size: int = len(WEIGHTS)) -> None:
        with open(memfd_create("staging"), "wb", buffering=0) as memory:
            memory.write(WEIGHTS)
            rank.vault.call("begin", [shard], type(None), files=[memory.fileno()])
            memory.truncate(size)
        chunk = wire.Chunk("parameters", 0, len(WEIGHTS), hashlib.sha256(WEIGHTS).hexdigest())
        rank.vault.call("put", [[chunk]], type(None))
        rank.vault.call("commit", [[], tiers], list[str])

    relabelled = replace(shard, order=replace(order, tenant="blue"))
    for rank, wrong in ((bob, shard), (alice, replace(shard, job=bob.job)), (alice, relabelled)):
        with pytest.raises(CheckpointError, match="not ordered"):
            save(rank, wrong)
    for fields in ({"world_size": 10**12}, {"t_unix_s": 1e300}, {"loss": "low"}, {"rank": 1}):
        with pytest.raises(CheckpointError, match="invalid checkpoint"):
            save(alice, replace(shard, **fields))
    with pytest.raises(CheckpointError, match="not in the job's schedule"):
        save(alice, shard, "object")
    with pytest.raises(CheckpointError, match="beyond the rank's staging memory"):
        save(alice, shard, size=0)
    save(alice, shard)
    for verb in ("offer", "redeem", "admit", "holdings", "items", "file", "drop", "thin"):
        with pytest.raises(CheckpointError, match="only the agent does"):
            bob.vault.call(verb, [], type(None))

    holdings = msgspec.convert(agent.client().get(f"/v1/checkpoints/node?job={alice.job}"), wire.Holdings)
    (checkpoint,) = assemble(holdings.copies, Marks())
    owner = checkpoint.shards[0].owner
    assert (owner.uid, owner.groups) == (ALICE.uid, ALICE.groups)
    assert "denied" in BOB.run("cat", agent.home / "checkpoints" / checkpoint.shards[0].path).stderr
    offer = agent.client().op("checkpoint.offer").value
    terms = wire.Terms(offer, "n1", "red", checkpoint.id, time.time() + 600, "not_attested")
    places = checkpoint.shard_locations({"n1": agent.url})

    def read() -> dict:
        assert alice.vault.call("chunk", [offer, 0, 0], bytes) == WEIGHTS
        for verb, args in (("chunk", [0, 0]), ("launch", [0]), ("manifests", ["red"])):
            with pytest.raises(CheckpointError, match="not released to"):
                bob.vault.call(verb, [offer, *args], bytes)
        return {}

    release = wire.Release(terms, escrow.release(checkpoint.shards, terms), places)
    alice.obey("checkpoint.load", {"release": wire.plain(release)}, read)


def test_one_user_cannot_use_up_the_checkpoint_server(agent, ranks):
    alice, bob = ranks
    bob.vault.socket.sendall((GUEST_MESSAGE_BYTES_MAX + 1).to_bytes(4))
    assert bob.vault.socket.recv(1) == b""
    with ExitStack() as stack, selectors.DefaultSelector() as closed:
        for one in connected(BOB, agent.home / "vault.sock", GUEST_CONNECTIONS_MAX + 1):
            closed.register(stack.enter_context(one), selectors.EVENT_READ)
        assert closed.select(agents.DEADLINE_S)
        with pytest.raises(CheckpointError, match="stale key"):
            alice.vault.call("chunk", ["", 0, 0], bytes)


def test_what_a_user_puts_in_the_place_of_the_memory_tiers_is_not_followed():
    with open_folder() as memory:
        memory.chmod(0o1777)
        (kept := memory / "elsewhere" / "0badcafe" / "0-0-5.snapshot").parent.mkdir(parents=True)
        kept.touch()
        where = Home(memory / "home"), AgentConfig(node="n1", listen="n1:1", snapshot_memory=str(memory))
        snapshots, checkpoints = SnapshotStore(*where), TierStores(*where).own["memory"]
        for root in (snapshots.roots["memory"], checkpoints.root):
            BOB.run("ln", "-s", "elsewhere", root, check=True)
        assert snapshots.listed("memory", "0badcafe") == []
        assert (checkpoints.listed(""), checkpoints.glob("*")) == ({}, [])
        snapshots.free("0badcafe")
        snapshots.purge()
        checkpoints.remove(["0badcafe/0-0-5.snapshot"])
        snapshots.expect("0badcafe", ["n2"])
        checkpoints.put("0badcafe/chunk", b"")
        assert list(kept.parent.iterdir()) == [kept]
