"""Node n2 has a network namespace of its own, and its link loses all packets for a while.

test_sudden_death.py runs it in a namespace of its own. argv: person, or standby (then nobody acts).
"""

import subprocess
import sys
from collections.abc import Iterator

from support.fleets.agents import DEADLINE_S, Agent
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill, fence_plan
from support.fleets.fleet import Job, Run
from support.fleets.forkserver import Process
from support.fleets.swap_fleet import wait_for

NET = "192.0.2"  # RFC 5737


class SplitFleet(CrashFleet):
    """n2 is at the other end of a veth pair."""

    def __init__(self, inside: list[str]) -> None:
        self.inside = inside
        super().__init__(5)

    def agent(self, name: str = "n1", config: str = "") -> Agent:
        agent = self.agents[name] = Agent(self, name, f"{NET}.{name[1:]}", f'serial = "SN-{name}"\n')
        agent.within = self.inside * (name == "n2")
        return agent

    def _environments(self, job: Job) -> Iterator[dict[str, str]]:
        return ({**item, "MASTER_ADDR": f"{NET}.1"} for item in super()._environments(job))

    def _fork(self, run: Run, what: str, argv: list[str], environment: dict[str, str]) -> Process:
        if what == "rank-1" and "FORKSERVER_NO_AGENT" not in environment:
            return self._execute(run, what, argv, {**environment, "GRIDAGENT_HOLD_S": "1"}, self.inside)
        return super()._fork(run, what, argv, environment)


def ip(*commands: str, inside: list[str] | None = None) -> None:
    for command in commands:
        subprocess.run([*(inside or []), "ip", *command.split()], check=True)


def main(who: str, pid: int) -> None:
    inside = ["nsenter", "--preserve-credentials", "--net", "--target", str(pid)]
    ip("link set lo up", f"link add near type veth peer name far netns {pid}", "link set near up")
    ip(*(f"address add {NET}.{number}/24 dev near" for number in (1, 3, 4, 5)))
    ip("link set lo up", "link set far up", f"address add {NET}.2/24 dev far", inside=inside)
    fleet = SplitFleet(inside)
    try:
        with drill(fleet, Job("ddp", world=4)) as it:
            if who == "standby":
                it.do(runbook="standby-add", rank=1)
            wait_for(
                "the controller knows the job", lambda: (job := it.job_view()) and job.state == "training"
            )
            ip("link set far down", inside=inside)
            try:
                old = it.run.ranks.pop(1)
                it.run.left.append(old)
                it.dead.append(old)
                if who == "standby":
                    it.wait_recovered()
                else:
                    assert it.apply(fence_plan(it, "n2")).state == "done"
                    it.wait_stalled()
                    it.do(runbook="recover-node", node="n2", assume_dead=True)
            finally:
                ip("link set far up", inside=inside)
            # The old process is reachable again while the new generation trains: it writes no step and exits.
            assert old.process.wait(2 * DEADLINE_S) == 75
            assert it.finish() == 0
    finally:
        fleet.close()


if __name__ == "__main__":
    holder = ["unshare", "--net", "sh", "-c", "echo; cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as namespace:
        assert namespace.stdout is not None
        namespace.stdout.readline()
        main(sys.argv[1], namespace.pid)
