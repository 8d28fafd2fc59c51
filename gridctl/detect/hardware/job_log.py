"""Derive findings from program output (torch, NCCL, CUDA, Slurm daemons) with `gridctl diagnose`'s layers.

A job can print anything, and the kernel or a counter also reports the real faults. So a line here never moves
a job and is not a second layer: at most it makes its node suspect. Ranks that time out are victims.
"""

from collections.abc import Iterator

from gridctl.detect.hardware.gpu_log import suppressed
from gridctl.model.health.diagnosis import InputText
from gridctl.model.health.findings import Finding, Suppressed, raw_lines

#: Faults of the node on which the line was printed.
_NODE_FAULTS = ("node", "fabric")
#: Slurm drains the node for these, although it does not know the cause.
_DRAINED_FOR = ("kill_task_failed",)
#: A node that has failed prints nothing: the line is about another.
_ABOUT_OTHERS = ("node_failure",)


def program_findings(t_unix_s: float, node: str, line: str) -> Iterator[Finding | Suppressed]:
    """Yield the findings for one line."""
    from gridctl.diagnose import PROGRAM_LAYERS  # 40 ms to import, and most fleets send no such line
    from gridctl.diagnose.input.normalise import normalised

    inputs = [normalised(InputText(node, line))]  # once, not in each layer
    for result in (diagnosis for layer in PROGRAM_LAYERS for diagnosis in layer(inputs)):
        found = Finding(
            t_unix_s=t_unix_s,
            node=node,
            device="node",
            kind=result.kind,
            severity="info" if result.severity == "info" else "warning",
            action=result.action,
            when="after_job" if result.preempt_job else result.when,
            why=result.why.evidence,
            raw=raw_lines([line]),
            rule=result.why.rule,
            layer="program",
            fault=result.fault,
        )
        own = result.fault in _NODE_FAULTS or result.kind in _DRAINED_FOR
        if own and result.kind not in _ABOUT_OTHERS:
            yield found
        else:
            yield suppressed(found, "this program output does not point to a fault of this node")
