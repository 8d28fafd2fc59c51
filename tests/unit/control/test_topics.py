"""The journal's readers decide by codes; records before 0.3.0 decide by their texts, as they did."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gridagent.common.journal import read
from gridctl.control.incidents.job_notices import first_exit
from gridctl.home import Home
from gridctl.journal.handling import Handling
from gridctl.journal.incidents import incident_record
from gridctl.journal.state import JournalState
from gridctl.model.records import parse
from support.services.nights import Night


@pytest.fixture
def night(tmp_path: Path) -> Iterator[Night]:
    made = Night(JournalState(Home.at(tmp_path), "test"))
    made.open("i-1", "ecc")
    yield made
    made.state.close()


def is_left_to_a_person(state: JournalState, home: Path) -> bool:
    handling = Handling()
    for record in read(Home.at(home).journal):
        if record.data.get("incident") == "i-1":
            handling.take(parse(record.kind, record.data), record.t_unix_s, state.incident("i-1"))
    return "i-1" in handling.asked


@pytest.mark.parametrize(
    ("note", "is_left"),
    [
        ({"text": "please take over", "topic": "operator-needed"}, True),
        ({"text": "operator needed: a cap is reached"}, True),
        ({"text": "operator needed: no", "topic": "of-a-later-release"}, False),
        ({"text": "please take over"}, False),
    ],
)
def test_a_request_for_an_operator(night: Night, tmp_path: Path, note: dict[str, Any], is_left: bool) -> None:
    night.note("i-1", **note)
    assert is_left_to_a_person(night.state, tmp_path) == is_left


@pytest.mark.parametrize(
    ("note", "waits"),
    [
        ({"text": "it has halted", "topic": "run-interrupted"}, True),
        ({"text": "run r1 was interrupted: the lease is lost"}, True),
        ({"text": "run r1 by ann was interrupted in step engage when its controller exited"}, True),
        ({"text": "a set-up was interrupted", "topic": "of-a-later-release"}, False),
        ({"text": "it has halted"}, False),
    ],
)
def test_an_interrupted_run(night: Night, tmp_path: Path, note: dict[str, Any], waits: bool) -> None:
    run = night.run("i-1", "hot-swap")
    night.note("i-1", run=run, **note)
    assert (run in night.state.continuity.waiting) == waits
    assert is_left_to_a_person(night.state, tmp_path) == waits


@pytest.mark.parametrize(
    ("note", "expected"),
    [
        ({"text": "rank 1 got SIGKILL", "topic": "rank-exit"}, "rank 1 got SIGKILL"),
        ({"text": "how it ended: rank 1 on n2: killed by SIGKILL"}, "rank 1 on n2: killed by SIGKILL"),
        ({"text": "rank 1 got SIGKILL"}, ""),
    ],
)
def test_a_ranks_exit(night: Night, note: dict[str, Any], expected: str) -> None:
    night.note("i-1", **note)
    assert first_exit(night.state.incident("i-1")).endswith(expected)
    assert bool(first_exit(night.state.incident("i-1"))) == bool(expected)


@pytest.mark.parametrize(
    ("text", "more"), [("it is taken (for now)", {"code": "busy"}), ("no restart: taken (n2) (busy)", {})]
)
def test_the_code_of_a_refused_rung(night: Night, text: str, more: dict[str, str]) -> None:
    night.trouble("i-1")
    night.note("i-1", text, job="llm", ladder={"event": "refused", "rung": "restart", **more})
    assert night.state.recoveries.open["llm"].refusal_codes == {"restart": "busy"}


@pytest.mark.parametrize(
    "record",
    [
        {"title": "llm is unprotected", "lacks": ["snapshots", "spare"]},
        {"title": "llm has no snapshots and no spare. Snapshots: they are not on. Spare: it has no GPU. Go"},
    ],
)
def test_the_protections_that_a_job_lacks_outlast_a_reopening(night: Night, record: dict[str, Any]) -> None:
    night.open("i-2", "protection_lost", **record)
    for state in ("closed", "open"):
        assert night.state.incident("i-2").lacks == ["snapshots", "spare"]
        night.state.write(incident_record(night.state.incident("i-2"), state))
    assert night.state.incident("i-2").lacks == ["snapshots", "spare"]


@pytest.mark.parametrize(("why", "more"), [("a spike in llm", {"job": "llm"}), ("the loss of llm rose", {})])
def test_the_job_whose_checkpoints_are_suspected(night: Night, why: str, more: dict[str, str]) -> None:
    night.finding("i-1", "loss_spike", why, rule="progress.loss-spike", **more)
    assert night.state.marks.suspicions.keys() == {"llm"}
