"""A job is fenced only if it hangs, and would stall rather than exit."""

import pytest
from msgspec.structs import replace

from gridagent.wire import Protection
from gridctl.errors import Refused
from gridctl.model.fleet import jobs
from gridctl.model.plans import Request
from gridctl.runbook import fence
from support.samples.runbook_world import NOW, node, rank, status


def fenced(*, quiet_s=60.0, reachable=True, only=-1, others=None, suspects=None):
    """Return the calls that fence n2, which has ranks 1 and 2, or the code of the refusal."""

    def ranks(numbers, changes):
        usual = {"world_size": 4, "t_step_unix_s": NOW - quiet_s, "protection": Protection(attempts=True)}
        return [rank(number, **usual | (changes or {})) for number in numbers]

    placed = {"n1": ranks([0], others), "n2": ranks([1, 2], suspects), "n3": ranks([3], others)}
    nodes = {name: node(status(name, ranks=found)) for name, found in placed.items()}
    nodes["n2"] = replace(nodes["n2"], reachable=reachable)
    (job,) = jobs(nodes.values())
    try:
        (step,) = fence.build(Request(node="n2", rank=only), job, nodes).steps
    except Refused as refused:
        return refused.code
    return [f"{call.kind} {call.args['session']}" for call in step.calls]


def test_the_suspects_are_killed_or_if_cut_off_no_longer_waited_for():
    assert fenced() == fenced(quiet_s=fence.HANGS_S) == ["rank.kill s1", "rank.kill s2"]
    assert fenced(only=2) == ["rank.kill s2"]
    assert fenced(reachable=False) == ["job.interrupt s0", "job.interrupt s3"]


@pytest.mark.parametrize(
    ("how", "code"),
    [
        ({"quiet_s": 2.0}, "not-now"),
        ({"others": {"step_s_median": 13.0}}, "not-now"),
        ({"others": {"protection": Protection()}}, "not-possible"),
        ({"only": 0}, "nothing-to-move"),
        ({"suspects": {"state": "standing"}}, "nothing-to-move"),
        ({"others": {"state": "frozen"}}, "nothing-to-move"),
    ],
)
def test_a_job_that_trains_or_would_exit_is_left_alone(how, code):
    assert fenced(**how) == code
