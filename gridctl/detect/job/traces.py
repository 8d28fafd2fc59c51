"""Judge the trace of a job's steps by the rule with which the watchdog finds slow ranks. Pure."""

from collections.abc import Iterator, Sequence
from itertools import groupby

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire.runner import Split
from gridctl.detect.job.slow_ranks import JobPace
from gridctl.model.fleet import Rank
from gridctl.model.health.diagnosis import Diagnosis, InputText, TraceInput
from gridctl.rules.diagnosis import diagnosis_for_rule
from gridctl.rules.tables import Straggler

#: A traced step has many waits, and so is a window of its own.
_WAITS_PER_STEP = 16
#: With fewer windows, the rule could not have named any rank.
_WINDOWS_MIN = 10
_NO_TIME = Split(0.0, 0.0, 0.0, 0.0, 0, 0.0, 0.0, is_pipeline=True)


def judge_traces(inputs: Sequence[InputText], limits: Straggler) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each trace among the inputs."""
    return (_judge(one, limits) for one in inputs if isinstance(one, TraceInput))


def _judge(trace: TraceInput, limits: Straggler) -> Diagnosis:
    pace = JobPace(limits)
    splits: dict[int, Split] = {}
    for _, rows in groupby(trace.steps, lambda row: row.step):
        ranks = []
        for row in rows:
            was = splits.get(row.rank, _NO_TIME)
            splits[row.rank] = replace(
                was,
                total_s=was.total_s + row.step_s,
                waiting_s=was.waiting_s + max(0.0, row.step_s - row.own_s),
                waits=was.waits + _WAITS_PER_STEP,
                stage=row.stage,
            )
            ranks.append(_rank(row.rank, row.step, row.step_s, splits[row.rank]))
        pace.take(ranks)
    if slow := sorted(pace.slow.values()):
        lines = [one.text.replace(" on  ", f" of stage {splits[one.rank].stage} ") for one in slow]
        return diagnosis_for_rule("trace.slow", lines, events=[{"rank": one.rank} for one in slow])
    if pace.windows < _WINDOWS_MIN:
        return diagnosis_for_rule(
            "reading.damaged", [f"{trace.name}: it has too few steps to compare its ranks"]
        )
    return diagnosis_for_rule(
        "trace.even", [f"{trace.name}: {plural(len(splits), 'rank')} compared"], event_count=0
    )


def _rank(number: int, step: int, step_s: float, split: Split) -> Rank:
    return Rank(
        job="",
        node="",
        session=str(number),
        pid=0,
        epoch=0,
        step=step,
        rank=number,
        state="training",
        step_s_median=step_s,
        split=split,
    )
