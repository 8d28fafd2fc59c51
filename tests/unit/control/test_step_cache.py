"""The recent steps of a job that the controller keeps for consoles."""

from typing import Any

from gridagent.wire import StepEntry, StreamRecord
from gridctl.control.fleet.polling.step_cache import LAG_STEPS_MAX, STEPS_MAX, StepLog


def progress(rank: int, step: int, t_unix_s: float, **more: Any) -> StreamRecord:
    v = {"job": "llm", "rank": rank, "epoch": 1, "step": step, "step_s": 0.5, "loss": 2.0, **more}
    return StreamRecord(seq=1, boot="b", t_unix_s=t_unix_s, node="n1", kind="progress", v=v)


def test_newest_returns_a_bounded_history_of_the_lowest_rank_that_is_not_behind() -> None:
    log = StepLog()
    assert log.newest("llm") == []
    for step in range(STEPS_MAX + 5):
        log.feed(progress(0, step, float(step)))
        log.feed(progress(1, step, step + 0.5, loss=None))
    log.feed(progress(0, 0, 9999.0, job="other"))
    log.feed(progress(1, STEPS_MAX + 5, STEPS_MAX + 5.0))
    steps = log.newest("llm")
    assert len(steps) == STEPS_MAX
    assert steps[-1] == StepEntry(STEPS_MAX + 4, STEPS_MAX + 4.0, 0.5, 2.0, None)
    log.feed(progress(1, STEPS_MAX + 5 + LAG_STEPS_MAX, 9999.0, loss=1.0))
    assert log.newest("llm")[-1].loss == 1.0, "rank 0 has stopped reporting"
    assert log.newest("none") == []
