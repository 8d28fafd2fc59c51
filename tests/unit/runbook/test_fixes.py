"""Every kind of incident has one recommended action, which the planner or the command line accepts."""

import shlex

import pytest
import typer
from msgspec.structs import replace

from gridagent.wire import Cadence, Protection, Replication
from gridctl.actions.fixing import _resolve, _without_incident, fixes_for, the_one
from gridctl.cli.app import root
from gridctl.cli.stalls import risk_facts
from gridctl.detect.job.observation import JobObservation
from gridctl.errors import Refused, UsageError
from gridctl.model.display.live import FleetPicture, NodeRow, shown_state
from gridctl.model.display.plan_text import consequences
from gridctl.model.display.rows import incident_row
from gridctl.model.fleet import jobs
from gridctl.model.health.actions import ACTIONS
from gridctl.model.policy import Policy
from gridctl.model.runs import Incident, Run
from gridctl.notify import messages
from gridctl.notify.schedule import Subject
from gridctl.runbook import advice, fence, reset
from gridctl.runbook.fixes import FixInputs
from gridctl.runbook.swap.selection import select
from gridctl.tui.frame.header import fleet_summary, stall_line
from support.samples.incident_kinds import incident_kinds
from support.samples.runbook_world import JOB, NOW, SERIES, fleet, node, plan_for, rank, slots_of, status

CLI = typer.main.get_command(root)


def fix_inputs_of(nodes, *incidents, down=(), **more):
    observations = {
        job.name: JobObservation(job=job, launch=None, nodes=nodes, now_unix_s=NOW, down=down)
        for job in jobs(nodes.values())
    }
    return FixInputs(nodes=nodes, policy=Policy(), observations=observations, incidents=incidents, **more)


def world(others="training", second=None, protection=None, **changes):
    """The job's rank 1, on n2, has the fields `second`."""

    def one(number, **more):
        order = Replication(SERIES, Cadence(), f"n{(number + 1) % 3 + 1}")
        guard = Protection(attempts=True, buddy=(number + 1) % 3, replication=order, **(protection or {}))
        more = {"state": others, "ward": (number - 1) % 3, "t_step_unix_s": NOW - 30, **more}
        return {"ranks": [rank(number, protection=guard, **more)]}

    return fleet(**{"n1": one(0), "n2": one(1, **(second or {})), "n3": one(2), **changes})


def dead(**more):
    return world("standing", {"state": "lost", "connected": False}, **more)


def silent(others="standing", **more):
    nodes = world(others, {"state": "training"}, **more)
    return nodes | {"n2": replace(nodes["n2"], reachable=False, error="timeout", seen_unix_s=NOW - 30)}


def frozen():
    return world(second={"stopped_unix_s": NOW - 30})


def opened(kind, action="", wanted="", name="i-1", **more):
    about = {"node": "n2", **more}
    findings = [{"type": "finding", "kind": kind, "action": action, "device": "gpu:0"}] * bool(action)
    choice = {"action": wanted, "wanted": wanted} if wanted else {}
    return Incident(
        id=name,
        kind=kind,
        state="open",
        title=kind,
        findings=findings,
        choice=choice,
        opened_unix_s=NOW,
        **about,
    )


def fix_of(nodes, incident, **more):
    return fix_inputs_of(nodes, incident, **more).fix_of(incident)


def check_accepted(fix, nodes):
    """Have the planner accept the fix, or the command line parse what a person is told to type."""
    assert fix.text
    assert "{" not in fix.line
    if fix.action == "fence":
        assert fence.build(fix.request(), jobs(nodes.values())[0], nodes).steps
    elif fix.action == "reset":
        assert not list(reset.process_blockers(nodes[fix.node]))
    elif fix.plans:
        assert select(fix.request(), nodes, Policy(), snapshots=slots_of(nodes)).moves or fix.shrink
    if fix.command.startswith("gridctl "):
        command, words = CLI, shlex.split(fix.command.replace("STEP", "1"))[1:]
        while words and words[0] in getattr(command, "commands", ()):
            command, words = command.commands[words[0]], words[1:]
        assert command is not CLI, fix.command
        command.make_context("gridctl", words)


#: The state of the fleet in which these kinds open, and what must then be recommended.
STALLS = {
    "rank_died": (dead, "recover-rank"),
    "job_failed": (dead, "recover-rank"),
    "rank_silent": (silent, "recover-node"),
    "node_lost": (silent, "recover-node"),
    "peer_unreachable": (lambda: silent("training"), "fence"),
    "job_hung": (frozen, "fence"),
    "silent_hang": (world, "person"),
}


def test_every_kind_of_incident_has_a_recommendation_that_is_accepted():
    kinds = incident_kinds() | {(kind, "") for kind in (*STALLS, "loss_spike")}
    assert {"manual", "job_died", "straggler", "disk_full", "row_remap_pending"} <= {
        kind for kind, _ in kinds
    }
    assert set(ACTIONS) - {"none", "observe"} == set(advice.BY_ACTION)
    busy, idle = world(), world() | {"n2": node(status("n2", resets=["gpu", "reboot"]))}
    for kind, action in sorted(kinds):
        if kind in STALLS:
            make, wanted = STALLS[kind]
            fix = fix_of(nodes := make(), opened(kind, action, job=JOB), down={"n2"})
            assert fix.action == wanted, (kind, fix)
            check_accepted(fix, nodes)
            continue
        assert not action or action in ACTIONS, (kind, action)
        for nodes, wanted in ((busy, ""), (idle, ""), *[(busy, "swap_now")] * action.startswith("evacuate")):
            fix = fix_of(nodes, opened(kind, action, wanted))
            assert action or fix.text != advice.READ_FINDINGS[0], f"{kind} has no recommendation"
            assert not wanted or fix.action == "hot-swap" or kind in advice.BY_KIND, (kind, fix)
            check_accepted(fix, nodes)


def test_a_degraded_node_is_swapped_if_there_is_a_spare_and_reset_once_idle():
    incident = opened("gpu_lost", "evacuate_and_reset_gpu", "swap_now")
    fix = fix_of(fleet(), incident)
    assert (fix.line, plan_for(fleet(), node=fix.node, job=fix.job).node) == (
        "move lm off n2: gridctl fix i-1",
        "n2",
    )
    blocked = replace(incident, choice={"action": "ask", "wanted": "swap_now"})
    assert fix_of(fleet(), blocked).action == "hot-swap", "a cap limits only automation"
    assert fix_of(fleet(n4={"spares": []}), blocked).command == "gridagent park"
    assert fix_of(fleet(n2={"ranks": [], "resets": ["gpu"]}), incident).devices == ["gpu:0"]
    assert not fix_of(fleet(n2={"ranks": []}), incident).plans, "its agent has no command for it"
    assert not fix_of(fleet(), incident, owns=lambda _: False).job


def test_what_stands_in_the_way_of_a_recovery_is_the_recommendation():
    incident = opened("rank_died", job=JOB)
    run = Run(id="r-1", plan="p", incident="i-1", node="n2", job=JOB, who="ann", state="running")
    assert fix_of(dead(), incident, runs=[run]).action == "follow"
    assert fix_of(dead(), incident, runs=[replace(run, state="held")]).action == "person"
    assert fix_of(dead(), incident, frozen=lambda _: {JOB}).command == "gridctl thaw lm"
    assert fix_of(dead(), incident, doubts=lambda _: ["it died here before"]).action == "person"
    assert fix_of(dead(), incident, is_faulty=lambda _: True).action == "recover-node"
    assert fix_of(dead(n4={"spares": []}), incident).command == "gridagent park"
    lacking = {"n4": {"spares": []}, "protection": {"shrinks": True}}
    assert fix_of(dead(**lacking), incident).command == "gridagent park"
    assert fix_of(silent(**lacking), incident).shrink
    assert not fix_inputs_of(dead(), incident, owns=lambda _: False).stalls


def test_a_stall_keeps_its_cause_while_a_run_repairs_it():
    run = Run(id="r-1", plan="p", incident="i-1", node="n2", job=JOB, who="policy", state="running")
    waiting, causes = world("standing", {"state": "standing"}), {JOB: "n2 does not answer"}
    assert fix_inputs_of(waiting, runs=[run], causes=causes).stalls[JOB].cause == "n2 does not answer"
    assert "lost a connection" in fix_inputs_of(waiting, causes=causes).stalls[JOB].cause


def test_a_missing_spare_is_to_be_parked_on_an_idle_node_that_may_take_it():
    incident = opened("rank_died", job=JOB)
    nodes = dead(n4={"spares": []})
    assert fix_of(nodes, incident).line.endswith("on n2 or the idle node n4: gridagent park")
    unfit = (
        fix_of(dead(n4={"spares": [], "cordoned": True}), incident),
        fix_of(nodes | {"n4": replace(nodes["n4"], tenant="other")}, incident),
        fix_of(nodes | {"n4": replace(nodes["n4"], reachable=False, error="timeout")}, incident),
        fix_of(nodes, incident, is_faulty="n4".__eq__),
        fix_of(nodes, incident, owns=lambda _: True),
    )
    assert all(fix.text.endswith("on n2 or a free node") for fix in unfit), unfit


def test_a_diverged_job_is_not_rolled_back_blindly():
    assert fix_of(world(), opened("loss_spike", "observe", job=JOB, node="")).action == "person"


def test_names():
    known = {"incident": {"i-1"}, "job": {"a", "b"}, "node": {"a"}}
    assert [_resolve(name, known) for name in ("b", "node/a", "i-9")] == [
        ("job", "b"),
        ("node", "a"),
        ("incident", "i-9"),
    ]
    with pytest.raises(UsageError, match="job/a or node/a"):
        _resolve("a", known)
    with pytest.raises(Refused, match="no node is named"):
        _resolve("node/b", known)
    both = [opened("gpu_lost", "", "swap_now"), opened("gpu_lost", "", "swap_now", "i-2", node="n3")]
    rows = [incident_row(fix_inputs_of(fleet(), *both).with_fix(incident)) for incident in both]
    assert the_one("n3", fixes_for("node", "n3", [], [], rows)).incident == "i-2"
    with pytest.raises(Refused, match=r"gridctl fix i-1; .*gridctl fix i-2"):
        the_one(JOB, fixes_for("job", JOB, ["n2", "n3"], [], rows))


def test_the_header_and_a_notification_count_down():
    (stall,) = fix_inputs_of(dead(protection={"waits_until_unix_s": NOW + 61})).stalls.values()
    picture = FleetPicture(stalls=[stall], nodes={"n1": NodeRow(name="n1", verdict="healthy")})
    assert stall_line(picture, NOW, 80).plain.startswith(" STALLED  lm exits in 1:01")
    assert ":fix lm (auto is off)" in stall_line(picture, NOW, 80).plain
    assert stall.headline(NOW).startswith("lm exits in 1:01, auto is off; ")
    assert "all healthy" not in [item.text for item in fleet_summary(picture)]
    labels = dict.fromkeys(("node", "rack", "job", "owner"), "") | {"incident": "i-1", "severity": "critical"}
    subject = Subject(
        labels=labels, title="t", opened_unix_s=NOW, fix=stall.fix.line, exit_unix_s=stall.exit_unix_s
    )
    lines = messages._incident_lines(subject)
    assert "STALLED" in lines[1]
    assert lines[2].endswith("replace rank 1 with a spare: gridctl fix lm")
    lines = messages._incident_lines(
        replace(subject, closed=True, outcome="run r-1 is done", why=["stalled"])
    )
    assert lines[1:] == ["  closed: run r-1 is done", "  at the time: stalled"]


def test_lists_lead_with_a_job_at_risk_and_do_not_say_that_a_hung_job_trains():
    incidents = [opened("gpu_lost", "", "swap_now"), opened("temp_high", "observe", name="i-2", job=JOB)]
    incidents = list(map(fix_inputs_of(fleet(), *incidents).with_fix, incidents))
    found = jobs(fleet().values())
    assert risk_facts(found, incidents, ()) == [
        ("AT RISK", "lm: gpu_lost"),
        ("recommended", "move lm off n2: gridctl fix i-1"),
    ]
    assert risk_facts(found, incidents, {JOB}) == []
    assert risk_facts([replace(found[0], ended="died")], incidents, ())[0][0] == "STOPPED"
    assert shown_state(jobs(frozen().values())[0], set(fix_inputs_of(frozen()).stalls)) == "stalled"


def test_a_wait_that_outlasts_its_deadline_has_no_countdown():
    (due,) = fix_inputs_of(dead(protection={"waits_until_unix_s": NOW - 1})).stalls.values()
    assert due.countdown(NOW) == "exits any moment"
    assert due.countdown(NOW + 30) == "no step for 1:00"
    (extended,) = fix_inputs_of(dead(protection={"waits_until_unix_s": NOW - 20})).stalls.values()
    assert (extended.exit_unix_s, extended.countdown(NOW)) == (0, "no step for 0:30")


def test_a_broken_node_needs_a_person_after_its_incident_has_closed():
    well = fleet()["n2"]
    broken = replace(
        well, verdict="faulty", findings=["gpu_lost"], status=replace(well.status, cordoned=True)
    )
    fixes = [_without_incident("n2", one) for one in (well, broken, silent()["n2"])]
    assert [fix.action for fix in fixes] == ["nothing", "person", "person"]
    assert fixes[1].command == "gridctl uncordon n2"
    for fix in fixes:
        check_accepted(fix, fleet())


def test_a_verdict_says_to_make_sure_that_a_node_assumed_dead_is_off():
    plan = plan_for(fleet())
    assert "make sure" not in dict(consequences(plan))
    assert dict(consequences(replace(plan, assume_dead=True)))["make sure"].startswith("n2 is off")


@pytest.mark.parametrize(
    ("is_faulty", "command"), [(True, "gridctl incident report i-1 --ticket"), (False, "gridctl uncordon n2")]
)
def test_a_closed_incident_is_still_work_while_its_node_awaits_repair(is_faulty, command):
    closed = Incident(id="i-1", kind="gpu_lost", state="closed", title="lost", node="n2")
    assert fix_inputs_of(world()).with_fix(closed).fix is None
    shown = fix_inputs_of(world(), repairs={"i-1"}, is_faulty=lambda _: is_faulty).with_fix(closed)
    assert (shown.fix.action, shown.fix.command) == ("person", command)
    header = fleet_summary(FleetPicture(incidents=[incident_row(shown)]))
    assert [item.text for item in header][-2:] == ["0 open incidents", "1 to repair"]
