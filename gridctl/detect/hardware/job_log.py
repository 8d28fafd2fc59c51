"""What programs on a node print (torch, NCCL, CUDA, Slurm's daemons), by the layers of `gridctl diagnose`.

Whoever runs a job can print anything, and what is true of it the kernel or a counter tells as well. So a line
here moves nobody and is no second layer: at most it makes its node suspect. Ranks that time out are victims.
"""

from collections.abc import Iterator

from gridctl.detect.hardware.gpu_log import suppressed
from gridctl.model.diagnosis import Material
from gridctl.model.findings import Finding, Suppressed, raw_lines

#: Faults of the node on which the line was printed.
_OF_THE_NODE = ("node", "fabric")
#: Slurm does not know the cause, and takes the node out of service all the same.
_DRAINED_FOR = ("kill_task_failed",)


def printed(t_unix_s: float, node: str, line: str) -> Iterator[Finding | Suppressed]:
    """What one line means."""
    from gridctl.diagnose import OF_PROGRAMS  # 40 ms to import, and most fleets send no such line

    materials = [Material(node, line)]
    for told in (diagnosis for layer in OF_PROGRAMS for diagnosis in layer(materials)):
        found = Finding(
            t_unix_s=t_unix_s,
            node=node,
            device="node",
            kind=told.kind,
            severity="info" if told.severity == "info" else "warning",
            action=told.action,
            when="after_job" if told.preempt_job else told.when,
            why=told.why.evidence,
            raw=raw_lines([line]),
            rule=told.why.rule,
            layer="program",
            fault=told.fault,
        )
        if told.fault in _OF_THE_NODE or told.kind in _DRAINED_FOR:
            yield found
        else:
            yield suppressed(found, "a program's line that does not lay the fault on this node")
