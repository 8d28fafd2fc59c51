"""What is wanted for a job, what it takes to get there, and which spares it can use."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire import Cadence, Checkpointing, Protection, Replication, Saving, Schedule
from gridctl.config.files import load_policy
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.journal.folded import ProtectionRecords
from gridctl.model.fleet import Job, jobs
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.model.recovery.protection import ADVISED, CHECKPOINTS, SNAPSHOTS, Interval, Wanted
from gridctl.runbook import protection
from gridctl.runbook.protection import Measures, by_policy, change, judge_spares
from support.samples.runbook_world import JOB, fleet, launch, plan_for, rank, report, spare

SMALL = Measures(state_bytes=10**6, mtti_s=1e7)


def job_with(*protections: Protection, step_s: float = 0.05) -> Job:
    """The last of `protections` is that of all further ranks."""
    each = [*protections, *[protections[-1]] * 3] if protections else [Protection()] * 3
    ranks = {f"n{n + 1}": {"ranks": [rank(n, protection=each[n], step_s_median=step_s)]} for n in range(3)}
    return jobs(fleet(**ranks).values())[0]


def snapshots(steps: int) -> Protection:
    return Protection(replication=Replication("ab" * 8, Cadence(steps)))


def checkpoints(schedule: Schedule) -> Protection:
    return Protection(saving=Saving(Checkpointing("ab" * 8, "default", "0" * 64, schedule)))


def policy_from(folder: Path, text: str) -> Policy:
    home = Home.at(str(folder))
    home.policy_file.write_text(text)
    return load_policy(home)


def test_the_first_matching_table_wins_and_auto_fills_its_gaps(tmp_path: Path) -> None:
    tables = '[[protect]]\njobs = ["a-*"]\nsnapshots = "off"\n[[protect]]\nsnapshots = 9\ncheckpoints = "5m"'

    def values(auto: str, job: str, *, armed: bool = True) -> list[Any]:
        policy = policy_from(tmp_path, f"auto = {auto}\n{tables}")
        found = (by_policy(policy, job, what, armed=armed) for what in (SNAPSHOTS, CHECKPOINTS))
        return [wanted and wanted.value for wanted in found]

    assert values('"unattended"', "a-1") == [Interval(), ADVISED]
    assert values('"unattended"', "a-1", armed=False) == values("true", "a-1") == [Interval(), None]
    assert values("false", "b") == [Interval(9), Interval(0, 300)]


@pytest.mark.parametrize("value", ["-1", "true", '"often"', "1.5", '"5 M"', "10000000000"])
def test_a_bad_interval_is_an_error_with_its_line(tmp_path: Path, value: str) -> None:
    with pytest.raises(ConfigError, match=r"policy\.toml.*2"):
        policy_from(tmp_path, f"[[protect]]\nsnapshots = {value}\n")


@given(st.integers(0, 10**12), st.floats(1e-3, 100), st.floats(1, 1e9))
def test_advice_stays_within_the_overhead(size_bytes: int, step_s: float, mtti_s: float) -> None:
    job = job_with(snapshots(10**12), step_s=step_s)  # a job that has none is refused long pauses
    measures = Measures(state_bytes=size_bytes, mtti_s=mtti_s)
    steps = change(job, SNAPSHOTS, Wanted(ADVISED, ""), measures).cadence.memory_steps
    pause_s = protection.PAUSE_S + size_bytes / protection.SNAPSHOT_BYTES_PER_S
    pause_s += max(0, size_bytes / protection.NODE_BYTES_PER_S - step_s)
    assert (steps - 1) * step_s * 0.0199 < pause_s < steps * step_s * 0.0201
    every_s = change(job, CHECKPOINTS, Wanted(ADVISED, ""), measures).schedule.every_s
    assert protection.host_copy_pause_s(job, size_bytes) < 0.0201 * every_s


def test_advice_yields_to_memory() -> None:
    def request(what: str, copies: float) -> Request:
        measures = Measures(state_bytes=100, mtti_s=1e6, free_bytes=200 * copies)
        return change(job_with(), what, Wanted(ADVISED, ""), measures)

    assert [request(CHECKPOINTS, copies).schedule.memory_each for copies in (4, 3)] == [1, 0]
    assert request(SNAPSHOTS, 4).cadence.memory_steps
    for what, copies in ((SNAPSHOTS, 3.9), (CHECKPOINTS, 0.5)):
        with pytest.raises(Refused, match="of memory per rank"):
            request(what, copies)


def test_a_frozen_base_counts_once_for_room_and_not_for_memory_or_time() -> None:
    def schedule(frozen_bytes: int, space_bytes: float) -> Schedule:
        measures = Measures(
            state_bytes=3 * (10**7 + frozen_bytes),
            checkpoint_bytes=(10**7, frozen_bytes),
            mtti_s=1e6,
            limit_bytes=10**9,
            space_bytes=space_bytes,
            has_shared=True,
        )
        return change(job_with(), CHECKPOINTS, Wanted(ADVISED, "", 0.01), measures).schedule

    assert schedule(10**10, 3.02e10) == schedule(0, 3.02e10)
    assert schedule(10**10, 3.007e10).keep == 1
    with pytest.raises(Refused, match="checkpoint_space_gb"):
        schedule(10**10, 3.005e10)


def test_a_shared_folder_needs_no_buddy() -> None:
    measures = Measures(state_bytes=100, mtti_s=1e6, has_shared=True)
    assert change(job_with(), CHECKPOINTS, Wanted(ADVISED, ""), measures).schedule.memory_each == 0


def test_only_a_real_difference_makes_a_request() -> None:
    def differs(what: str, value: Any, *protections: Protection) -> bool:
        return change(job_with(*protections), what, Wanted(value, "ann"), SMALL) is not None

    assert [differs(SNAPSHOTS, ADVISED, snapshots(n)) for n in (5, 20, 40, 80)] == [True, False, False, True]
    assert not differs(SNAPSHOTS, Interval(0, 1.0), snapshots(21))
    assert differs(SNAPSHOTS, Interval(20), snapshots(21))
    assert differs(SNAPSHOTS, Cadence(20), Protection(), snapshots(20))
    assert differs(SNAPSHOTS, Cadence(), snapshots(20), Protection())
    assert not differs(SNAPSHOTS, Cadence())
    adapted = checkpoints(Schedule(20, 60.0, memory_each=0))
    assert not differs(CHECKPOINTS, Schedule(0, 60.0), adapted)
    assert differs(CHECKPOINTS, Schedule(0, 60.0, keep=9), adapted)
    assert differs(CHECKPOINTS, ADVISED, checkpoints(Schedule(10)))
    assert not differs(CHECKPOINTS, Schedule(), checkpoints(Schedule()))


def test_ranks_without_a_session_are_left_alone() -> None:
    assert protection.is_protectable(job_with())
    assert not protection.is_protectable(job_with(Protection(sessionless=True), Protection()))


def test_an_operators_setting_is_remembered_for_the_tenant() -> None:
    records, swap = ProtectionRecords(), plan_for(fleet())

    def take(steps: int | None, tenant: str, who: str) -> None:
        request = None if steps is None else Request(cadence=Cadence(steps))
        records.take_done(msgspec.structs.replace(swap, runbook="replicate", request=request), tenant, who)

    take(None, "", "ann")  # early plans lack their request
    take(0, "acme", "ann")
    take(9, "acme", "policy")
    assert records.remembered("acme", JOB, SNAPSHOTS) == Wanted(Cadence(), "ann")
    assert records.remembered("zeta", JOB, SNAPSHOTS) is records.remembered("acme", JOB, CHECKPOINTS) is None
    take(5, "", "bob")
    assert [records.remembered(tenant, JOB, SNAPSHOTS).by for tenant in ("acme", "zeta")] == ["ann", "bob"]


def test_spares_are_judged_as_a_plan_would() -> None:
    facts = {"agent_code": "a", "torch": "2.8"}
    parked = [
        spare("same", facts=facts),
        spare("code", facts=facts | {"agent_code": "b"}),
        spare("torch", facts=facts | {"torch": "2.9"}),
        spare("foreign", facts=facts, tenant="zeta"),
        spare("taken", facts=facts, state="warm"),
    ]
    nodes = fleet(n4={"spares": parked})
    judged = judge_spares(jobs(nodes.values())[0], report(0, facts=facts), launch(0), nodes, Policy())
    why = {one.session: text for one, text in judged}
    assert why.keys() == {"same", "code", "torch"}
    assert not why["same"]
    assert "different gridctl-agent code" in why["code"]
    assert why["torch"].startswith("torch:")


def test_advice_takes_a_quarter_of_the_limit_and_checkpoints_come_first() -> None:
    def fits(what: str, limit_bytes: int, *, wants_checkpoints: bool = False) -> bool:
        measures = Measures(
            state_bytes=100, mtti_s=1e6, limit_bytes=limit_bytes, wants_checkpoints=wants_checkpoints
        )
        try:
            return change(job_with(), what, Wanted(ADVISED, ""), measures) is not None
        except Refused:
            return False

    assert [fits(CHECKPOINTS, limit_bytes) for limit_bytes in (399, 400)] == [False, True]
    assert [fits(SNAPSHOTS, limit_bytes) for limit_bytes in (1599, 1600)] == [False, True]
    assert [fits(SNAPSHOTS, size, wants_checkpoints=True) for size in (1999, 2000)] == [False, True]
