"""Two real agents across `Links`. n1 sends checkpoints and snapshots of random bytes to n2, without torch."""

import hashlib
import os
import secrets
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec

from gridagent import wire
from gridagent.node.checkpoint.rpc import RpcConnection
from gridagent.wire.lanes import Pacing
from gridctl.trust.escrow import Escrow
from support.fleets.agents import Agent, wait_for
from support.fleets.links import Links, addresses
from support.fleets.swap_fleet import SwapFleet

SERIES, MIB = "ab" * 8, 1 << 20


class LaneFleet(SwapFleet):
    def __init__(self, links: Links, path_count: int, config: str = "") -> None:
        super().__init__()
        self.links, self.lines = links, ExitStack()
        for number, name in enumerate(("n1", "n2"), 1):
            first, *further = addresses(number)[:path_count]
            own = f'addresses = {further}\nsources = []\nsnapshot_memory = "{self.root / name}"\n'
            agent = self.agents[name] = Agent(self, name, first, own + config)
            agent.within = links.inside(number)
            agent.start(execute=True)
            self.op(agent, "snapshot.expect", series=SERIES, senders=["n1"])
        self.sender, self.receiver = self.agents.values()
        self.write_fleet_file()

    def op(self, agent: Agent, kind: str, **args: object) -> None:
        agent.client().lease(ttl_s=300)
        done = agent.client().op(kind, args, deadline_s=120)
        assert done.state == "done", done

    def pacing(self) -> Pacing:
        return wait_for("the agent reports its pacing", lambda: self.sender.client().status().pacing)

    def fetch_snapshot(self, size_bytes: int) -> float:
        """Move a snapshot as a recovery does, check its bytes, and return the seconds that it took."""
        here, there = (next(agent.home.glob(f"gridagent-*/{SERIES}")) for agent in self.agents.values())
        (here / "0-0-5.snapshot").write_bytes(content := os.urandom(size_bytes))
        snapshot, began_s = wire.Snapshot(SERIES, 0, 0, 5, "memory", size_bytes), time.monotonic()
        self.op(self.sender, "snapshot.fetch", snapshot=snapshot, node="n2", url=self.receiver.url)
        took_s = time.monotonic() - began_s
        assert (there / "0.wanted").read_bytes() == content
        return took_s

    def close(self) -> None:
        self.lines.close()
        super().close()


class Saved:
    """A new job with one checkpoint, whose copy to n2's memory begins at `commit`."""

    def __init__(
        self, fleet: LaneFleet, chunk_count: int, chunk_bytes: int = MIB, every_s: float = 300
    ) -> None:
        self._fleet, job = fleet, f"j{secrets.token_hex(4)}"
        for agent in fleet.agents.values():
            fleet.op(agent, "checkpoint.expect", job=job, series=SERIES, senders=["n1"])
        self._job, self._escrow = job, Escrow(fleet.authority.trust_dir, job)
        self._buddy = [wire.Holder("n2", fleet.receiver.url)]
        order = wire.Checkpointing(SERIES, job, self._escrow.public(), wire.Schedule(1, every_s), self._buddy)
        self.line, self._contents = self._connect(), [os.urandom(chunk_bytes) for _ in range(chunk_count)]
        with tempfile.TemporaryFile(buffering=0) as file:
            file.writelines(self._contents)
            shard = wire.Shard(job, order, 0, 1, 0, 1, time.time())
            self.line.call("begin", [shard], type(None), files=[file.fileno()])
        for index, content in enumerate(self._contents):
            chunk = wire.Chunk(
                "parameters", index * chunk_bytes, chunk_bytes, hashlib.sha256(content).hexdigest()
            )
            self.line.call("put", [[chunk]], type(None))

    def commit(self) -> "Saved":
        assert self.line.call("commit", [[], ["memory"]], list[str]) == []
        return self

    def copied(self) -> list[Path]:
        return list(self._fleet.receiver.home.glob(f"gridagent-*-checkpoints/{self._job}/*/*/*/*.manifest"))

    def wait(self) -> "Saved":
        wait_for("the buddy has the checkpoint", self.copied)
        return self

    def restore(self) -> None:
        """Read it back on n1 from n2, and check its bytes."""
        held = self._fleet.sender.client().get(f"/v1/checkpoints/node?job={self._job}")
        (copy,), line = msgspec.convert(held, wire.Holdings).copies, self._connect()
        offer = line.call("offer", [], str)
        terms = wire.Terms(offer, "n1", self._job, copy.shard.checkpoint, time.time() + 600, "not_attested")
        sought = wire.Sought(copy.shard.path, copy.sha256, {"memory": self._buddy})
        line.call(
            "redeem", [wire.Release(terms, self._escrow.release([copy.shard], terms), [sought])], type(None)
        )
        for index, content in enumerate(self._contents):
            assert line.call("chunk", [offer, 0, index], bytes) == content

    def _connect(self) -> RpcConnection:
        path = self._fleet.sender.home / "vault.sock"
        return self._fleet.lines.enter_context(closing(RpcConnection(str(path))))
