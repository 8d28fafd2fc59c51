"""Run every runbook on a fleet, for a journal with a plan and a run of each."""

import os
import signal

from compatibility.cli_site import YES

#: Each is run with `-o json` on the stored home. None needs an agent.
QUERIES = (
    "incidents --all",
    "maintain list",
    "quarantine list",
    "tenant list",
    "notify status",
    "audit show",
)


class Job:
    """Knows which process has which rank, since ranks move to spares."""

    def __init__(self, site, name, port, division, *flags, nodes=("n1", "n2")):
        self.site, self.name = site, name
        self.ranks = site.train(name, port, *flags, nodes=nodes, script=("train_any.py", division))
        self.steps(3)

    def steps(self, count):
        def step():
            return next((one["step"] or 0 for one in self.site.data("jobs") if one["name"] == self.name), 0)

        wanted = step() + count
        self.site.until(lambda: step() >= wanted and self.site.state_of(self.name) == "training")

    def do(self, *words):
        self.site.run("gridctl", *words, *YES)

    def recover(self, *words):
        self.do("recover", "apply", self.site.data("recover", *words)["id"])

    def kill(self, rank):
        self.site.end([self.ranks[rank]])
        self.site.until(lambda: self.site.state_of(self.name) == "standing")

    def end(self):
        self.site.end(self.site.processes[4:])


def done(site):
    """Return the runbooks that have been run to their end."""
    runbooks = {plan["id"]: plan["runbook"] for plan in site.view("plans")}
    return {runbooks[run["plan"]] for run in site.view("runs") if run["state"] == "done"}


def move_ranks(site):
    job = Job(site, "moved", 7511, "shares")
    spare = site.park()
    job.do("standby", "add", "moved", 1)
    job.do("standby", "drop", "moved", 1)
    site.until(site.parked)
    job.recover("device", "n2", 0)
    job.ranks[1], spare = spare, site.park("n2")
    job.do("swap", "n3")
    job.do("uncordon", "n3")
    job.ranks[1], spare = spare, site.park()
    job.kill(1)
    job.recover("node", "n2")
    job.do("uncordon", "n2")
    job.ranks[1] = spare
    job.steps(3)
    job.kill(1)
    job.recover("rank", "moved", "--shrink")
    site.park("n2")
    job.do("grow", "moved")
    job.end()


def keep_state(site):
    job = Job(site, "slowed", 7512, "portion")
    job.do("degrade", "shares", "slowed", "--rank", 1, "--speed", 0.5)
    job.do("checkpoint", "start", "slowed", "--every", 20)
    job.do("snapshot", "slowed", "--every", 10)
    job.steps(25)
    job.recover("rollback", "slowed")
    os.killpg(job.ranks[1].pid, signal.SIGSTOP)
    fence = ("gridctl", "recover", "fence", "n2", "-o", "jsonpath={.id}")  # nothing while it is refused
    job.do("recover", "apply", site.until(lambda: site.run(*fence, check=False)))
    job.end()


def restart(site):
    job = Job(site, "restarted", 7514, "whole", "--max-restarts", 3, "--keep-warm", "no")
    site.park()
    job.do("prove", "restarted")
    job.do("checkpoint", "now", "restarted")
    job.steps(3)
    job.recover("restart", "restarted")
    job.end()
    for spare in (one for node in site.data("nodes") for one in node["status"]["spares"] if one["connected"]):
        os.kill(spare["pid"], signal.SIGKILL)  # the agent has parked it after the proof
    site.until(lambda: not site.parked())


def rejoin(site):
    flags = ("--quorum", "majority", "--quorum-record", site.root / "quorum-record")
    job = Job(site, "quorate", 7513, "whole", *flags, nodes=("n1", "n2", "n2"))
    site.park()
    site.end([job.ranks[2]])
    site.until(lambda: "rejoin" in done(site))
    job.steps(3)
    job.end()


def service(site):
    for words in (
        "degrade power n1 --watts 300",
        "freeze",
        "thaw",
        "notify silence node=n3 --for 30m",
        "quarantine add n2",
        "tenant add acme --users alice --nodes n3",
    ):
        site.run("gridctl", *words.split(), *YES)
    later = "Sat 02:00-06:00 UTC"  # an open window could take the node out before it is cancelled
    window = site.data("maintain", "plan", "--window", later, "--nodes", "n3", "--work", "repair")
    site.run("gridctl", "maintain", "apply", window["id"], "--detach", *YES)
    site.run("gridctl", "maintain", "cancel", window["id"], *YES)
    # Otherwise it could end after the facts are read, and the journal would differ from them.
    site.until(lambda: site.data("maintain", "list")[0]["state"] == "ended")


def run_all(site, runbooks):
    for scene in (rejoin, keep_state, *[restart] * ("restart" in runbooks), move_ranks, service):
        scene(site)
