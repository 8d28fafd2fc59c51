"""The parts of quorum steps that need no second process."""

import queue
import random
from contextlib import ExitStack, closing

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import GroupError, SessionError
from gridagent.train.collectives.group import ForwardingGroup, GroupRegistry
from gridagent.train.quorum import eligibility, record
from gridagent.train.quorum.agreement import Rules
from gridagent.train.quorum.gradients import HostTensor, Shard, combine, shards_of
from gridagent.train.quorum.isolation import Isolation
from gridagent.train.quorum.membership import admit
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.quorum.messages import Contribution, Decision, Part
from gridagent.train.quorum.reading import QuorumReader, Seeds
from gridagent.train.quorum.voter import Voter
from gridagent.train.rank.inventory import RankState
from gridagent.train.transport.encrypted import KeyPair
from gridagent.wire.quorum import Admit, QuorumSettings, Ticket


@pytest.mark.parametrize("seed", range(10))
def test_the_mean_is_that_of_all_samples_at_the_first_loss_scale(seed):
    rng = random.Random(seed)
    torch.manual_seed(seed)
    batches = [torch.randn(count, 5) for count in (3, 0, rng.randrange(9), rng.randrange(9))]
    scales = [2.0 ** rng.randrange(4) for _ in batches]
    given = []
    for replica, (batch, scale) in enumerate(zip(batches, scales, strict=True)):
        shard = Shard([HostTensor.of(batch.mean(0) * scale), None], [], b"", scale)
        given.append(Contribution(Part(replica, 0, len(batch)), msgspec.msgpack.encode([shard])))
    used, unused = shards_of(combine(given)[0])[0].gradients
    torch.testing.assert_close(used.tensor(), torch.cat(batches).mean(0) * scales[0])
    assert unused is None


@pytest.mark.parametrize("seed", range(10))
def test_a_rank_that_skips_gets_the_batches_and_numbers_of_one_that_did_not(seed):
    def read(positions):
        torch.manual_seed(seed)
        reading, seen = QuorumReader(Seeds({})), []
        reading.positions = positions
        for _ in range(4):
            for batch in reading.batches("loader", DataLoader(range(11), batch_size=2, shuffle=True)):
                reading.step_ended()
                seen.append((reading.positions, batch.tolist(), torch.rand(1).item()))
        return seen

    whole = read({})
    at = random.Random(seed).randrange(len(whole))
    assert read(whole[at][0]) == whole[at + 1 :]


def test_records_are_merged_and_gaps_and_damage_are_named(tmp_path):
    def write(replica, steps, samples=1):
        recorder = record.QuorumRecorder(tmp_path / "run", replica, 0)
        for step in steps:
            recorder.write(Decision(step, [Part(0, step, samples)]))
        recorder.close()

    def refused(why):
        with pytest.raises(SessionError, match=why):
            record.read(tmp_path)

    refused("no recorded step")
    write(0, [0, 1, 4])
    refused("lacks step 2")
    write(1, [1, 2, 3])
    (torn := tmp_path / "run/replica-2-0.jsonl").write_text('{"step":')
    assert [decision.step for decision in record.read(tmp_path)] == [0, 1, 2, 3, 4]
    write(3, [3], samples=2)
    refused("contradicts another file on step 3")
    torn.write_text("{}\n")
    refused("line 1, is damaged")


@pytest.mark.parametrize(
    "setting", ["=2", "=5", "=0", "=most", "_GRACE_S=nan", "_GRACE_S=-1", "_STALENESS=1.5", "_TIMEOUT_S=0"]
)
def test_a_bad_setting_is_named(setting):
    name, value = f"GRIDAGENT_QUORUM{setting}".split("=")
    with pytest.raises(ValueError, match=name):
        QuorumSettings.from_environment({"GRIDAGENT_QUORUM": "3", name: value}).needed_of(4)


@pytest.mark.parametrize(
    ("model", "why"),
    [
        (nn.SyncBatchNorm(2), "SyncBatchNorm"),
        (nn.Embedding(2, 2, sparse=True), "sparse"),
        (nn.Linear(2, 2), "scheduler"),
    ],
)
def test_what_would_let_replicas_drift_is_refused(model, why):
    schedule = torch.optim.lr_scheduler.StepLR(torch.optim.SGD(model.parameters()), 1)
    with pytest.raises(SessionError, match=why):
        eligibility.check(RankState({"model": model, "optimizer": schedule.optimizer}))


def test_the_script_s_own_collective_is_refused():
    registry = GroupRegistry()
    group = ForwardingGroup(registry, "world", [0, 1, 2], 0, None)
    registry.groups = lambda: [group]
    isolation = Isolation(registry, range(1), pytest.fail)
    with closing(isolation), pytest.raises(GroupError, match="allreduce across replicas"):
        group.allreduce([torch.ones(1)])


def test_only_an_admitted_key_gets_the_state_and_only_a_dead_replica_is_replaced():
    live, old, new = meshes = [Mesh(rank, KeyPair(), 60.0) for rank in (0, 1, 1)]
    state, request = random.Random(0).randbytes(3 << 20), Admit(keys={1: new.own.key})
    live.services["state"] = lambda _step: state
    with ExitStack() as stack:
        for mesh in meshes:
            mesh.start(Ticket(run="run", ranks_per_replica=1, peers=[live.own, old.own]))
            stack.callback(mesh.close, 0)
        assert live.wait_for(lambda: live.is_connected(1), 60)
        assert not new.call(0, "state")
        with pytest.raises(SessionError, match="still connected"):
            admit(live, request)
        old.close(0)
        assert live.wait_for(lambda: not live.is_connected(1), 60)
        admit(live, request)
        assert new.call(0, "state") == state
        assert not old.call(0, "state")


def test_a_replacement_must_begin_with_the_jobs_epoch():
    job, new = QuorumReader(Seeds({})), QuorumReader(Seeds({}))
    loader = DataLoader(range(8), sampler=DistributedSampler(range(8), 2, 0))
    loader.sampler.set_epoch(job.first_epoch(3))
    next(job.batches("loader", loader))
    job.step_ended()
    new.positions = job.positions
    assert [new.first_epoch(7), new.first_epoch(9)] == [3, 9]
    loader.sampler.set_epoch(7)
    with pytest.raises(SessionError, match="the job began with epoch 3"):
        next(new.batches("loader", loader))


def test_a_voter_listens_before_it_sends_its_first_status(tmp_path):
    heard = queue.SimpleQueue()
    with closing(record.QuorumRecorder(tmp_path, 0, 1)) as recorder, ExitStack() as stack:
        mesh = Mesh(0, KeyPair(), 60)
        stack.callback(mesh.hang_up)
        mesh.replica, mesh.counterparts = 0, range(3)
        mesh.send = lambda *_: heard.put(mesh.listener)
        voter = Voter(mesh, Rules(3, 2, 0.1, 0, 60), recorder)
        stack.callback(voter.close)
        assert heard.get(timeout=60) is voter
