"""After a real `kill -9`, the recovery plan and the postmortem lead with the answer."""

import json

import pytest

from gridctl.model.runs import Incident
from support.fleets.command_line import gridctl
from support.fleets.fleet import Job
from support.fleets.swap_fleet import controller_of, wait_for


@pytest.mark.rotating
def test_the_plan_and_the_postmortem_of_a_killed_rank(crashing):
    home = crashing.home()
    client = controller_of(home)
    run = crashing.start(Job("ddp", ("attempt",), steps=400), hold=None)
    try:
        run.pace(0.3)
        run.wait_sessions()
        run.wait_step(5)
        run.left = [crashing.park(run)]
        run.ranks.pop(1).process.kill()
        incident = wait_for(
            "a plan", lambda: [i for i in client.view("open-incidents", Incident) if i.plans]
        )[0]
        wait_for("its exit", lambda: "how it ended" in str(client.get("incident", incident.id, Incident)))
        as_json = gridctl(home.state, "incident", "report", incident.id, "-f", "json").stdout
        failed, effect, *_ = summary = json.loads(as_json)["summary"]
        assert "rank 1 on n2: killed by SIGKILL" in failed, summary
        assert "does not show it training again" in effect

        shown = gridctl(home.state, "recover", "rank", run.name).stdout
        assert shown.startswith("verdict:       READY")
        assert "if nobody acts" in shown
        gridctl(home.state, "recover", "apply", incident.plans[-1], "--yes", "--reason", "a test")
        report = gridctl(home.state, "incident", "report", incident.id).stdout
        print(shown, *summary, report[:1200], sep="\n")
        assert "stalled for" in report.partition("## Facts")[0]
        assert "a close call" not in shown + report
    finally:
        client.stop()
        client.close()
        for process in run.processes():
            process.kill()
        crashing.let_go("")
        crashing.check_and_clear()
