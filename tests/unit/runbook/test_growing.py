"""Plans that give a shrunken job its absent ranks back."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from gridagent.wire import Protection
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.model.plans import Plan, Request
from gridctl.model.policy import Policy
from gridctl.runbook.engine.checks import CHECKS, Context
from gridctl.runbook.engine.scope import scope_of
from gridctl.runbook.swap.growing import launch_doubts, select_growth
from gridctl.runbook.swap.plan import build
from gridctl.tui.views.plan import plan_lines
from support.samples.runbook_world import JOB, NOW, fleet, launch, node, rank, report, spare, status


def survivor(number: int, adopted: list[int], absent: list[int], **more: Any) -> Any:
    protection = Protection(attempts=True, absent=absent, adopted=adopted)
    return rank(number, **{"epoch": 1, "protection": protection, **more})


def shrunk(**changes: dict[str, Any]) -> dict[str, Node]:
    """Rank 1 has died on n2, and rank 2 on n3 computes its batches."""
    ranks = {"n1": survivor(0, [], [1]), "n2": rank(1, state="lost"), "n3": survivor(2, [1], [1])}
    return fleet(**{name: {"ranks": [process]} for name, process in ranks.items()} | changes)


def planned(nodes: dict[str, Node], **fields: Any) -> Plan:
    policy = Policy(shadow_above_bytes=1)
    selection = select_growth(Request(**{"runbook": "grow", "job": JOB, **fields}), nodes, policy)
    donors = [selection.donor(move).rank for move in selection.moves]
    reports, launches = [*map(report, donors)], [*map(launch, donors)]
    return build(selection, reports, launches, nodes, policy, ids=("p1", "h1", "i1"), now_unix_s=NOW)


def test_the_adopter_gives_the_rank_back_and_keeps_its_node_and_process() -> None:
    plan = planned(shrunk())
    (move,) = plan.moves
    assert (move.rank, move.origin, move.source.session, move.target.node) == (1, "n2", "s2", "n4")
    assert not {"cordon", "release", "shadow"} & {step.name for step in plan.steps}
    assert (plan.name, plan.identity, plan.cost.steps_lost, plan.cost.deferred_gpu_h) == (JOB, "no", 0, 0)
    shown = " ".join(plan_lines(plan, NOW, 300))
    assert "order of summation" in shown
    assert not any(word in shown for word in ("deferred", "stalled"))


def test_it_needs_nothing_of_the_node_on_which_the_rank_died() -> None:
    nodes = shrunk()
    nodes["n2"] = replace(nodes["n2"], reachable=False)
    plan = planned(nodes)
    assert scope_of(plan, nodes).nodes == {"n1", "n3", "n4"}
    assert any("started like rank 2" in note for note in plan.notes)


@pytest.mark.parametrize("name", ["n2", "n3"])
def test_the_spare_may_be_on_the_former_node_or_beside_the_adopter(name: str) -> None:
    nodes = shrunk(n4={"spares": []})
    nodes[name] = node(replace(nodes[name].status, spares=[spare()]))
    assert planned(nodes).moves[0].target.node == name


def test_confirming_a_grow_does_not_accept_other_batches() -> None:
    plan = planned(shrunk())
    assert CHECKS["joined"](Context(plan, plan.steps[0], [{"differs": ["another batch"]}], {}))


def test_a_command_line_unlike_the_adopters_is_pointed_out_but_not_shown() -> None:
    (move,) = planned(shrunk()).moves
    assert not list(launch_doubts(move, launch(1), launch(2)))
    (doubt,) = launch_doubts(move, replace(launch(1), argv=["python", "old.py"]), launch(2))
    assert ("n2" in doubt, "old.py" in doubt) == (True, False)


@pytest.mark.parametrize(
    ("nodes", "fields", "code"),
    [
        (fleet(), {}, "nothing-to-move"),
        (shrunk(), {"rank": 2}, "nothing-to-move"),
        (shrunk(), {"job": "other"}, "unknown-job"),
        (shrunk(), {"to": "n9"}, "unknown-node"),
        (shrunk(), {"shrink": True}, "bad-request"),
        (shrunk(n4={"spares": []}), {}, "no-spare"),
        (shrunk(n4={"cordoned": True}), {}, "spare-quarantined"),
        (shrunk(n1={"ranks": [survivor(0, [], [1])], "frozen": [JOB]}), {}, "frozen"),
        (shrunk(n1={"ranks": [survivor(0, [], [1], state="standing")]}), {}, "job-stands"),
        (shrunk(n3={"ranks": [survivor(2, [], [1])]}), {}, "not-now"),
    ],
)
def test_refusals(nodes: dict[str, Node], fields: dict[str, Any], code: str) -> None:
    with pytest.raises(Refused) as refused:
        planned(nodes, **fields)
    assert refused.value.code == code


@pytest.mark.parametrize("seed", range(30))
def test_each_rank_is_computed_once_and_the_busiest_adopters_are_relieved(seed: int) -> None:
    draw = random.Random(seed)
    world, spares = draw.randint(2, 12), draw.randint(1, 5)
    absent = sorted(draw.sample(range(world), draw.randint(1, world - 1)))
    shares: dict[int, list[int]] = {number: [] for number in range(world) if number not in absent}
    for number in absent:
        draw.choice([*shares.values()]).append(number)
    statuses = [
        status(f"n{n}", ranks=[survivor(n, own, absent, world_size=world)]) for n, own in shares.items()
    ]
    statuses.append(status("n99", spares=[spare(f"spare{index}") for index in range(spares)]))
    plan = planned({item.node: node(item) for item in statuses})
    new = [member for member in plan.members if member.role != "source"]
    assert sorted(number for member in new for number in (member.rank, *member.shares)) == list(range(world))
    assert len(plan.moves) == min(spares, len(absent))
    best = next(most for most in range(world) if sum(len(own[most:]) for own in shares.values()) <= spares)
    assert max(len(member.shares) for member in new) == best
