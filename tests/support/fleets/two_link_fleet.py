"""A real job whose spare is behind two links, and one is lost. argv: a case, mptcp or streams, a link."""

import signal
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from gridagent.common.journal import read
from gridctl.model.plans import Gate
from support.fleets.agents import Agent
from support.fleets.command_line import gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job, Run
from support.fleets.forkserver import Process
from support.fleets.links import Links, addresses
from support.fleets.swap_fleet import wait_for

SPARE = 3
PATHS = [f"{ours} -> {theirs}" for ours, theirs in zip(addresses(2), addresses(SPARE), strict=True)]
HELD = Job("wide", ("1800",), world=2, env=(("GRIDAGENT_DAMAGE", "hold:target@RECEIVING"),))


class TwoLinkFleet(CrashFleet):
    def __init__(self, links: Links) -> None:
        self.links = links
        super().__init__(SPARE)

    def agent(self, name: str = "n1", config: str = "") -> Agent:
        first, *further = addresses(int(name[1:]))
        agent = self.agents[name] = Agent(self, name, first, f'serial = "SN-{name}"\naddresses = {further}\n')
        agent.within = self.links.inside(int(name[1:]))
        return agent

    def _environments(self, job: Job) -> Iterator[dict[str, str]]:
        return ({**item, "MASTER_ADDR": addresses(1)[0]} for item in super()._environments(job))

    def _fork(self, run: Run, what: str, argv: list[str], environment: dict[str, str]) -> Process:
        if what.startswith("spare"):
            return self._execute(run, what, argv, environment | dict(run.job.env), self.links.inside(SPARE))
        return super()._fork(run, what, argv, environment)


def drop_in_cutover(it: Drill, links: Links, link: int) -> str:
    """Begin a swap, drop the link once the target receives, and return the run."""
    links.limit(200)
    plan, target = it.plan(node="n2"), it.run.left[0].process
    run = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="drill", yes=True))
    stat = Path(f"/proc/{target.pid}/stat")
    wait_for("it is held", lambda: stat.read_text().rpartition(")")[2].split()[0] == "T")
    links.drop(link)
    wanted_bytes = links.received_bytes(SPARE)[1 - link] + plan.cost.state_bytes // 2  # most is yet to come
    target.send_signal(signal.SIGCONT)
    wait_for("the other link carries the rest", lambda: links.received_bytes(SPARE)[1 - link] > wanted_bytes)
    links.limit(10_000)
    return run.id


def reroute(links: Links) -> None:
    """Reach the first addresses over the second link, as a routing daemon would."""
    for here, there in ((2, SPARE), (SPARE, 1), (SPARE, 2)):
        first, second = addresses(there)
        links.sysctl(here, "ipv4/conf/all/rp_filter", "2")
        links.run(here, f"ip route add {first} via {second}")


def swap(fleet: TwoLinkFleet, mechanism: str, link: int) -> None:
    with drill(fleet, HELD) as it:
        begun = drop_in_cutover(it, fleet.links, link)
        if link == 0:
            reroute(fleet.links)
        run = it.ended(begun)
        assert run.state == "done", run.text
        assert (run.transfer.multipath, run.transfer.paths) == ([mechanism], PATHS), run.transfer
        assert run.transfer.lost_paths == [PATHS[link]], run.transfer
        assert PATHS[link] in gridctl(it.home.state, "run", "show", run.id).stdout
        assert it.finish() == 0
        print(run.transfer.facts())


def swap_without_a_route(fleet: TwoLinkFleet, _: str, link: int) -> None:
    with drill(fleet, HELD) as it:
        begun = drop_in_cutover(it, fleet.links, link)
        it.hold()  # the old members train again
        fleet.links.restore(link)
        assert it.ended(begun).state in ("aborted", "rolled-back")
        it.run.discard(it.run.left[0])
        assert it.finish() == 0


def standby(fleet: TwoLinkFleet, mechanism: str, link: int) -> None:
    fleet.links.limit(400)
    with drill(fleet, Job("wide", world=2), "tail:1") as it:

        def journaled() -> list[str]:
            return [r.data["path"] for r in read(it.home.journal) if r.data.get("what") == "path-lost"]

        assert it.apply(it.plan(runbook="standby-add", rank=1)).transfer.multipath == [mechanism]
        fleet.links.drop(link)
        wait_for("the loss is journaled", journaled)
        it.hold()
        if link == 0:
            reroute(fleet.links)
        it.strike(1)
        it.wait_recovered()
        assert it.finish() == 0
        assert journaled() == [PATHS[link]]


if __name__ == "__main__":
    with Links(near=[2, 1], far=[SPARE]) as made, closing(TwoLinkFleet(made)) as nodes:
        made.use_mptcp(sys.argv[2] == "mptcp")
        globals()[sys.argv[1]](nodes, sys.argv[2], int(sys.argv[3]))
