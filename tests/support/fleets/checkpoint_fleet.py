"""Five real agents with an object store, and a rank that saves and loads through their checkpoint servers."""

import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import boto3
import msgspec
import pytest
import torch

from gridagent import wire
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.frozen import FrozenWeights
from gridagent.train.checkpoint.loading import LoadedState
from gridagent.train.checkpoint.reader import CheckpointReader
from gridagent.train.checkpoint.shards import Placement
from gridagent.train.checkpoint.staging import Stager, StagingBuffer
from gridagent.train.checkpoint.writer import CheckpointWriter
from gridagent.train.rank.inventory import RankState, digests
from gridctl.assess.checkpoints import Marks, assemble
from gridctl.model.recovery.checkpoints import Checkpoint
from gridctl.trust.escrow import Escrow
from support.fleets.agents import DEADLINE_S, Agent, wait_for
from support.fleets.crash_fleet import CrashFleet
from support.services.s3 import moto

BUCKET = "checkpoints"


class CheckpointFleet(CrashFleet):
    s3: Any
    s3_pid: int

    def agent(self, name: str = "n1", config: str = "") -> Agent:
        return super().agent(name, f'checkpoint_object = "s3://{BUCKET}/a"\ncheckpoint_timeout_s = 8\n')

    def files(self, job: str, tier: str) -> list[Path]:
        """On all nodes, by their names."""
        folder = {"disk": "checkpoints", "memory": "gridagent-*-checkpoints", "erasure": "fragments"}[tier]
        return sorted(self.root.glob(f"n*/{folder}/{job}/*/*/*/*"), key=lambda path: (path.name, path))


@contextmanager
def checkpoint_fleet(server: Callable[[], Any] = moto) -> Iterator[CheckpointFleet]:
    with server() as (url, pid), pytest.MonkeyPatch.context() as patch:
        told = {"ACCESS_KEY_ID": "a", "SECRET_ACCESS_KEY": "b", "ALLOW_HTTP": "true", "ENDPOINT_URL": url}
        for name, value in {**told, "REQUEST_CHECKSUM_CALCULATION": "when_required"}.items():
            patch.setenv(f"AWS_{name}", value)
        with closing(CheckpointFleet(5)) as fleet, closing(boto3.Session().client("s3")) as fleet.s3:
            fleet.s3_pid = pid
            fleet.s3.create_bucket(Bucket=BUCKET)
            yield fleet


def connect_server(agent: Agent) -> RpcConnection:
    assert wait_for("the checkpoint server runs", lambda: agent.client().op("checkpoint.offer").value)
    return RpcConnection(str(agent.home / "vault.sock"))


def server_pid(agent: Agent) -> int:
    with closing(connect_server(agent)):
        children = Path(f"/proc/{agent.process.pid}/task/{agent.process.pid}/children").read_text().split()
    return next(
        int(pid)
        for pid in children
        if b"gridagent.node.checkpoint" in Path(f"/proc/{pid}/cmdline").read_bytes()
    )


class Rank:
    """Trains in this process and saves on n1: its buddy is n2, its 2+2 fragments go to n1..n4. n5 reads."""

    def __init__(self, fleet: CheckpointFleet) -> None:
        self.fleet, self.job, self.step = fleet, f"r{secrets.token_hex(4)}", 0
        self.model = torch.nn.Sequential(torch.nn.Linear(260, 260), torch.nn.Linear(260, 260))
        self.model[0].requires_grad_(False)
        self.optimizer = torch.optim.SGD(self.model[1].parameters(), lr=0.1, momentum=0.9)
        self.state = RankState({"model": self.model, "optimizer": self.optimizer})
        self.frozen: FrozenWeights | None = None  #: None: the frozen layer is stored like the other
        self.truth: dict[int, dict[str, str]] = {}  #: step -> digests
        self.escrow = Escrow(fleet.authority.trust_dir, self.job)
        holders = [wire.Holder(agent.name, agent.url) for agent in fleet.agents.values()]
        schedule = wire.Schedule(1, data=2, parity=2)
        self.order = wire.Checkpointing(
            "ab" * 8, self.job, self.escrow.public(), schedule, holders[1:2], holders[:4]
        )
        for agent in fleet.agents.values():
            agent.client().lease()
            agent.client().op("checkpoint.expect", {"job": self.job, "series": "ab" * 8, "senders": ["n1"]})
        self.line = connect_server(fleet.node(1))

    def save(self, *tiers: str, train: bool = True) -> list[str]:
        """Train one step and save it. Return the tiers' errors; raise `CheckpointError` if the save fails."""
        if train:
            self.model(torch.randn(2, 260)).square().mean().backward()
            self.optimizer.step()
        self.step += 1
        self.truth[self.step] = digests(self.state.inventory())
        stager = Stager(self.state.inventory(), Placement(self.state, 0, 1), overlap=True, frozen=self.frozen)
        stager.buffer = StagingBuffer(stager.size_bytes)
        shard = wire.Shard(self.job, self.order, 0, self.step, 0, 1, time.time())
        writer = CheckpointWriter(lambda: self.line, stager, shard, list(tiers))
        if error := writer.start().exception(DEADLINE_S):
            raise error
        return writer.tier_errors

    def spread(self, *tiers: str) -> Checkpoint:
        """Saves, and waits for all copies."""
        self.save(*tiers)
        copies = 1 + len(tiers) + 3 * ("erasure" in tiers)
        return wait_for(
            "it is everywhere", lambda: len((item := self.catalog()[-1]).copies) == copies and item
        )

    def catalog(self, *, bucket: bool = True) -> list[Checkpoint]:
        asked = [(agent, "node") for agent in self.fleet.agents.values() if agent.process.poll() is None]
        asked += [(self.fleet.node(5), "object")] * bucket
        told = [agent.client().get(f"/v1/checkpoints/{where}?job={self.job}") for agent, where in asked]
        return assemble((c for item in told for c in msgspec.convert(item, wire.Holdings).copies), Marks())

    def release(self, line: RpcConnection, item: Checkpoint, **other: Any) -> wire.Release:
        terms = wire.Terms(
            line.call("offer", [], str), "n5", self.job, item.id, time.time() + 600, "not_attested"
        )
        terms = msgspec.structs.replace(terms, **other)
        urls = {name: agent.url for name, agent in self.fleet.agents.items()}
        return wire.Release(terms, self.escrow.release(item.shards, terms), item.shard_locations(urls))

    def load(self, item: Checkpoint, *tiers: str) -> str:
        """Load, from these tiers only if any are given. Return "" if the bytes are exact, else the error."""
        item = msgspec.structs.replace(item, copies=[c for c in item.copies if c.tier in tiers or not tiers])
        with closing(RpcConnection(os.fspath(self.fleet.node(5).home / "vault.sock"))) as line:
            release = self.release(line, item)
            try:
                line.call("redeem", [release], type(None))
                loaded = LoadedState(CheckpointReader(line, release.terms.offer, self.job), self.state, 0, 1)
            except CheckpointError as error:
                refusal = str(error)
            else:
                assert digests(list(loaded.entries.values())) == self.truth[item.step]
                return ""
        assert "report" not in refusal
        return refusal
