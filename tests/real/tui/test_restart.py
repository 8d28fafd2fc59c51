"""A job that does not know gridctl is restarted from the console, with keys alone."""

import os
import signal
from types import SimpleNamespace

import pytest

from gridctl.demo.night.fleet import JOB
from support.fleets.console_person import sit
from support.fleets.restarting import restart_fleet


@pytest.mark.rotating
def test_a_failed_job_is_restarted_from_its_page():
    async def open_job(person):
        await person.presses("colon")
        await person.types(f"job {JOB}")
        await person.presses("enter")

    async def play(person):
        await open_job(person)
        await person.sees("its restarts", lambda: "restarts: 0 of 9 used" in person.page("job"))
        os.kill(fleet.pid_of(2), signal.SIGKILL)
        fleet.until(lambda: "operator needed" in fleet.notes(), "a proposal")
        await person.presses("a", "x")
        await person.sees("a plan", lambda: "To apply:" in person.page())
        assert "work lost" in person.page()
        await person.presses("a", "a")
        await person.question()  # to arm
        await person.presses("tab", "enter")
        await person.question()
        await person.presses("tab")
        await person.types(JOB)
        await person.presses("enter")
        await person.types("a test")
        await person.presses("enter")
        await person.sees("its end", lambda: "DONE" in person.page())
        await open_job(person)
        await person.sees("one used", lambda: "restarts: 1 of 9 used" in person.page("job"))

    with restart_fleet("") as fleet:
        fleet.run_one_by_one("--max-restarts=9")
        sit(SimpleNamespace(home=fleet.home, agents=fleet.nodes), play)
        fleet.trains_on()
