"""Diagnose what srun, slurmstepd and slurmctld log about failed jobs."""

import re
from collections.abc import Iterator, Mapping, Sequence

from gridctl.diagnose.input.fields import bare, hosts_in, log_lines
from gridctl.diagnose.input.text import sought, understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule

_BEGIN = r"(?:(?:slurmstepd(?:-[\w.-]{1,100})?|srun|salloc): )?(?:\[[\w.:+-]{1,40}\] ){0,2}(?:error: +)?"
_STEPD = re.compile(
    rf"{_BEGIN}(?:\*{{3}} )?(?:STEP|JOB|EXTERN STEP FOR) (?P<step>[\w.+]{{1,40}}) "
    r"STEPD TERMINATED ON (?P<node>[\w.-]{1,100}) AT \S{10,30} DUE TO JOB NOT ENDING WITH SIGNALS"
)
_OOM = re.compile(
    rf"{_BEGIN}Detected (?P<count>[0-9]{{1,9}}) oom[_-]kill event(?:s|\(s\))? in "
    r"(?P<step>\w{1,10}Id=\S{1,60}|step \S{1,60})"
)
_NODES = r"[\w.,\[\]-]{1,2000}"
#: The node after "ON" in slurmstepd's line only ran the batch script or the step's first task.
_NODE_FAILURE = re.compile(
    rf"{_BEGIN}(?:(?:Node failure on|(?:\w{{1,60}}: )?Killing (?:JobId=|job_id )\S{{1,40}} on failed node"
    rf"|requeue job \S{{1,40}} due to failure of node) (?P<nodes>{_NODES})"
    rf"|Nodes (?P<silent>{_NODES}) not responding, setting DOWN"
    r"|(?:\*{3} )?(?:STEP|JOB) .{1,200} DUE TO NODE FAILURE)"
)
_WORDS = sought(
    *("STEPD TERMINATED", "oom_kill event", "oom-kill event", "Node failure on", "DUE TO NODE FAILURE"),
    *(" on failed node ", "due to failure of node", "not responding, setting DOWN"),
)
_PLACES_MAX = 4096


def slurmstepd(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose failed nodes, tasks that could not be killed, and tasks that were OOM-killed."""
    stuck: dict[str, str] = {}
    killed: dict[str, str] = {}
    failed: dict[str, str] = {}
    for input_text in inputs:
        for line in log_lines(input_text, *_WORDS):
            message = bare(line)
            if match := _STEPD.match(message):
                seen, places = stuck, [match["node"]]
            elif match := _OOM.match(message):
                seen, places = killed, [match["step"]]
            elif match := _NODE_FAILURE.match(message):
                seen, places = failed, hosts_in(match["nodes"] or match["silent"] or "") or [""]
            else:
                continue
            understood(line)
            for place in places[: _PLACES_MAX - len(seen)]:
                seen.setdefault(place, message)
    yield from node_failures(failed)
    for rule, seen, name in (("slurm.kill-failed", stuck, "node"), ("slurm.job-memory", killed, "step")):
        if seen:
            events = [{name: place} for place in seen]
            yield diagnosis_for_rule(rule, list(seen.values()), events=events, event_count=len(seen))


def node_failures(failed: Mapping[str, str]) -> Iterator[Diagnosis]:
    """Diagnose the nodes that Slurm gave up, each with its line; "" stands for a node that is not named."""
    if named := [node for node in failed if node]:
        many = len(named) > limits().fleet["suspects_max"]
        yield diagnosis_for_rule(
            "slurm.node-failures" if many else "slurm.node-failure",
            dict.fromkeys(failed[node] for node in named),
            events=[{"node": node} for node in named],
            event_count=len(named),
        )
    elif failed:
        yield diagnosis_for_rule("slurm.node-unnamed", failed.values())
