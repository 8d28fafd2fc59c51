"""Retention, cadence and statistics of checkpoints; and that staging is never torn."""

import math
import random
import threading
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.train.checkpoint import staging
from gridagent.train.checkpoint.loading import vitals
from gridagent.train.checkpoint.shards import Placement
from gridagent.train.checkpoint.staging import Stager, StagingBuffer, TornCopyError
from gridagent.train.rank.inventory import RankState, StateEntry
from gridagent.wire import Checkpointing, Copy, Schedule, Shard
from gridctl.assess.cadence import Conditions, advise, daly_s, young_s
from gridctl.assess.checkpoints import (
    Marks,
    assemble,
    how_to_start,
    may_retry,
    named,
    removals,
    sanity_problem,
    to_export,
)
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.model.records import parse
from gridctl.model.recovery.checkpoints import Catalog
from gridctl.runbook.checkpointing import node_settings

ORDER = Checkpointing("ab" * 4, "t", "0" * 64, Schedule(100))
KINDS = ("plain", "verified", "pinned", "half", "damaged", "nan")


def copies(step: int, kind: str = "plain", tier: str = "disk") -> list[Copy]:
    """Of two ranks; a step takes a second."""
    loss, flaw = "nan" if kind == "nan" else "1.0", "it is missing" * (kind == "damaged")
    shards = [Shard("j", ORDER, 0, step, rank, 2, float(step), loss=loss, step_s=1.0) for rank in (0, 1)]
    return [
        Copy(item, f"{step}{item.rank}", tier, f"n{item.rank}", flaw)
        for item in shards[: 1 if kind == "half" else 2]
    ]


def left(found: list[Copy], marks: Marks, keep: int, *blind: str) -> list[Copy]:
    gone = {
        (item.checkpoint, item.tier)
        for item in removals(Catalog(assemble(found, marks), blind=list(blind)), keep)
    }
    return [copy for copy in found if (copy.shard.checkpoint, copy.tier) not in gone]


@given(st.lists(st.sampled_from(KINDS), min_size=1, max_size=25), st.integers(1, 3))
def test_retention_keeps_exactly_the_protected_checkpoints(kinds: list[str], keep: int) -> None:
    marks, found = Marks(), [copy for step, kind in enumerate(kinds) for copy in copies(step, kind)]
    for step, kind in enumerate(kinds):
        name = copies(step)[0].shard.checkpoint
        if kind == "verified":
            marks.take(parse("checkpoint", {"path": name, "state": kind, "why": "", "magnitude": 1.0}))
        elif kind == "pinned":
            marks.take(parse("audit", {"what": "checkpoint-pin", "id": name}))

    def steps(*wanted: str) -> list[int]:
        return [step for step, kind in enumerate(kinds) if kind in wanted]

    whole = steps("plain", "verified", "pinned", "nan")
    before = [step for step in whole if "nan" in kinds and step < kinds.index("nan")]
    must = {*whole[-keep:], *steps("pinned"), *steps("verified")[-1:], *before[-1:]}
    assert {copy.shard.step for copy in left(found, marks, keep)} & set(whole) == must
    assert left(found[::-1], marks, keep)[::-1] == left(found, marks, keep)


@pytest.mark.parametrize(
    ("kind", "record"),
    [
        ("finding", {"rule": "progress.loss-spike", "why": ["the loss of j is 9"], "t_unix_s": 505.0}),
        ("note", {"job": "j", "divergence": {"event": "found", "found": {"since_unix_s": 505.0}}}),
    ],
)
def test_the_last_before_a_finding_stays_however_many_follow(kind: str, record: dict) -> None:
    marks, found = Marks(), []
    for step in range(100, 2000, 100):
        found = left(found + copies(step), marks, 2)
        if step == 500:
            marks.take(parse(kind, record))
    assert sorted({copy.shard.step for copy in found}) == [400, 500, 1800, 1900]


def test_retention_is_per_tier_and_removes_nothing_while_a_node_is_unreachable() -> None:
    found = [*copies(1, tier="object"), *(copy for step in range(1, 6) for copy in copies(step))]
    assert {(c.shard.step, c.tier) for c in left(found, Marks(), 1)} == {(1, "object"), (5, "disk")}
    seen = [copy for copy in found if copy.holder == "n0"]
    assert left(seen, Marks(), 1, "n1 does not answer") == seen


def test_a_revoked_nodes_shard_is_trusted_only_if_seen_before_the_revocation() -> None:
    marks, (item,) = Marks(), assemble(copies(1), Marks())
    marks.take(parse("checkpoint", {"path": item.id, "state": "written", "sha256": item.sha256}))
    revoked = [replace(copy, revoked=copy.holder == "n1") for copy in (*copies(1), *copies(2))]
    assert [one.state for one in assemble(revoked, marks)] == ["written", "untrusted"]
    forged = replace(revoked[1], sha256="other")
    assert assemble([revoked[0], forged], marks)[0].state == "untrusted"
    assert assemble([*copies(1), forged], marks)[0].state == "written"
    marks.tried[item.id] = ("rejected", "NaN")
    assert may_retry(assemble(copies(1), marks)[0], marks)
    assert not may_retry(assemble([revoked[0], forged], marks)[0], marks)


def test_a_name_means_one_checkpoint() -> None:
    catalog = Catalog(assemble([*copies(1), *copies(10)], Marks()))
    assert [[item.step for item in named(catalog, name)] for name in ("j", "j@1", "j@10.0")] == [
        [10, 1],
        [1],
        [10],
    ]
    with pytest.raises(Refused, match="no checkpoint j@2"):
        named(catalog, "j@2")


def test_an_erasure_stripe_spans_the_racks() -> None:
    nodes = {f"n{i}": Node(name=f"n{i}", url="", rack=f"r{i // 3}") for i in range(9)}
    for name, order in node_settings(
        nodes, nodes, replace(ORDER, schedule=Schedule(1, erasure_each=1))
    ).items():
        assert len({nodes[item.node].rack for item in order.stripe if item.node != name}) == 3


@pytest.mark.parametrize(
    ("mtti", "stall", "young", "daly"),
    [
        (1440, 5, 120.0, 116.69),
        (360, 5, 60.0, 56.713),
        (15, 5, 12.247, 9.141),
        (108, 5, 32.863, 29.615),
        (186, 1, 19.287, 18.626),
        (60, 0.1, 3.464, 3.398),
    ],
)
def test_formulas_and_simulation_agree_with_the_oracles(
    mtti: float, stall: float, young: float, daly: float
) -> None:
    assert (young_s(mtti, stall), daly_s(mtti, stall)) == pytest.approx((young, daly), abs=1e-3)
    found = advise(Conditions(mtti_s=mtti, stall_s=stall, restart_s=2), 4 * daly, random.Random(0).random)
    assert found[2].interval_s == pytest.approx(daly, rel=0.1)
    for item in found:  # Daly's exact expectation
        wall_s = mtti * math.exp(2 / mtti) * math.expm1((item.interval_s + stall) / mtti)
        assert item.lost_share == pytest.approx(1 - item.interval_s / wall_s, rel=0.01)


def test_no_interval_is_advised_that_the_disk_cannot_follow() -> None:
    item = Conditions(mtti_s=3600, stall_s=0.01, write_s=60, spread=4, gpus=8, usd_per_gpu_h=2)
    _, daly, best = advise(item, 0, random.Random(0).random)
    assert (best.interval_s, best.usd_per_day) == (60, pytest.approx(best.lost_share * 24 * 16))
    assert daly.lost_share > 0.8


@pytest.mark.parametrize(
    ("value", "why"),
    [(0.5, ""), (1e-42, "collapsed"), (0.0, "zero"), (math.nan, "NaN"), (-math.inf, "NaN"), (1e6, "was 1")],
)
def test_statistics(value: float, why: str) -> None:
    tensors = {"w": torch.full((3,), value), "bias": torch.zeros(1)}
    mask = StateEntry("m/mask", "buffers", torch.tensor(-math.inf))
    found = vitals([mask, *(StateEntry(f"m/{name}", "parameters", item) for name, item in tensors.items())])
    problem = sanity_problem([found], 1.0, 1e-30, (1e-3, 1e3))
    assert why in problem if why else not problem


@pytest.mark.parametrize("written", ["parameter", "moment"])
def test_what_is_written_after_the_boundary_is_in_no_checkpoint(
    written: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, go = torch.nn.Linear(4, 4), threading.Event()
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(4)).sum().backward()
    optimizer.step()

    class Slow(staging.SharedMemory):
        def tensor(self, item: Any) -> torch.Tensor:
            assert threading.current_thread().name != "gridagent-staging" or go.wait(60)
            return super().tensor(item)

    state, before = RankState({"model": model, "optimizer": optimizer}), model.weight.detach().clone()
    stager = Stager(state.inventory(), Placement(state, 0, 1), overlap=True)
    monkeypatch.setattr(staging, "SharedMemory", Slow)
    stager.buffer = StagingBuffer(stager.size_bytes)
    staged = stager.stage({})
    (model.weight.data if written == "parameter" else optimizer.state[model.weight]["exp_avg"]).add_(1)
    go.set()
    if written == "parameter":
        assert torch.equal(staged.result()["model/weight"].tensor, before)
    else:
        assert isinstance(staged.exception(), TornCopyError)


def test_a_plan_that_only_keeps_checkpoints_off_starts_no_series() -> None:
    marks = Marks()
    steps = [{"name": "remember", "calls": []}]
    marks.take(parse("plan", {"plan": {"runbook": "checkpoint", "job": "j", "steps": steps}}))
    assert marks.rewinds == {}


def test_a_job_starts_fresh_only_if_it_surely_has_no_checkpoint() -> None:
    marks = Marks()

    def how(found: list[Copy], *blind: str) -> str:
        return how_to_start("j", Catalog(assemble(found, marks), blind=list(blind)), marks).how

    assert how([]) == how([], "n9 does not answer") == how(copies(1, "half")) == "fresh"
    assert how(copies(1) + copies(2, "half")) == how(copies(1), "n9 does not answer") == "resume"
    assert how(copies(1, "half"), "n1 does not answer") == "wait"
    marks.take(
        parse("checkpoint", {"path": copies(1)[0].shard.checkpoint, "state": "written", "sha256": "0"})
    )
    assert how([]) == how(copies(1, "half")) == "wait"


def final(step: int, kind: str = "plain") -> list[Copy]:
    found = copies(step, kind)
    return [replace(c, shard=replace(c.shard, is_final=True), sha256=f"{c.sha256}f") for c in found]


def test_a_final_checkpoint_is_exported_but_never_resumed_from_nor_kept_in_place_of_another() -> None:
    marks = Marks()
    found = copies(1) + copies(5) + final(5)
    catalog = Catalog(assemble(found, marks))
    assert [c.state for c in catalog.checkpoints] == ["written", "written", "final"]
    boundary = catalog.checkpoints[1].id
    assert [to_export(catalog, name, force=False).is_final for name in ("j", "j@5", boundary)] == [
        True,
        True,
        False,
    ]
    assert boundary in how_to_start("j", catalog, marks).why
    assert how_to_start("j", Catalog(assemble(final(5), marks)), marks).how == "fresh"
    assert left(found, marks, 1) == copies(5) + final(5)
    assert left(found + final(9), marks, 1) == copies(5) + final(9)
    assert left(found + final(9, "half"), marks, 1) == copies(5) + final(5) + final(9, "half")


def test_a_finished_job_exports_an_earlier_step_only_by_its_name() -> None:
    catalog = Catalog(assemble(copies(1) + final(3) + final(9, "half"), Marks()))
    with pytest.raises(Refused, match=r"finished at step 9.*j@3"):
        to_export(catalog, "j", force=False, last_step=9)
    assert to_export(catalog, "j@3", force=False, last_step=9).step == 3
