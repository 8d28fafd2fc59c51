"""What the simulated ranks print: a line for each step. Pure."""

from gridagent.wire.output import OutputQuery, OutputSegment
from gridctl.demo.simulation import timeline, world

#: Of each process. A real node also keeps only the newest output.
_KEPT_LINES = 1000


def segments(node: str, query: OutputQuery, start_unix_s: float, t_s: float) -> list[OutputSegment]:
    """Return what a node keeps of a rank's output, `t_s` seconds after the simulation's start."""
    job = next((job for job in world.JOBS if job.name == query.job), None)
    if job is None or query.rank >= len(job.nodes):
        return []
    own = [process for process in timeline.processes(job, query.rank) if process.node == node]
    return [_segment(process, query, start_unix_s, t_s) for process in own]


def _segment(process: timeline.Process, query: OutputQuery, start_unix_s: float, t_s: float) -> OutputSegment:
    launch = process.launch
    name = f"simulated{process.started_s:.0f}"
    end = 1 + (launch.job.step(t_s) if process.last_step is None else process.last_step)
    wanted = max(process.first_step, query.after.get(name, 0), end - query.tail)
    first = max(wanted, end - _KEPT_LINES)
    return OutputSegment(
        id=name,
        started_unix_s=start_unix_s + process.started_s,
        how="move" if process.first_step else "start",
        end=end,
        is_open=process.last_step is None,
        is_cut=first > wanted,
        lines=[
            (start_unix_s + launch.step_end_s(step), _line(launch.job, step), False)
            for step in range(first, end)
        ],
    )


def _line(job: world.Job, step: int) -> str:
    figures = job.progress(step)
    return f"step {step}  loss {figures['loss']:.4f}  grad norm {figures['grad_norm']:.3f}"
