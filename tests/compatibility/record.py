"""Write a release's fixtures with that release's code, which comes from the repository's history.

To pin a release, add its commit to `RELEASES` in releases.py, run these, and commit the new folder:

    PYTHONPATH=tests python -m compatibility.record COMMIT [PART ...]    # 4 minutes on two cores
    python -m pytest tests/compatibility
    python -m pytest tests/real/control/test_ingest.py -k earlier_release    # its agents, today's controller

  homes     homes.tar.gz, facts.json: the homes of a controller and three agents, and the JSON keys of queries
  runbooks  runbooks.tar.gz: a plan and a run of every runbook, a maintenance, a quarantine, a quorum's record
  cluster   cluster.tar.gz: a home with a tenant and a split key, as a backup and as a dump of PostgreSQL

Recording needs gcc and PostgreSQL, and fails until record_runbooks.py runs each of the release's runbooks.
9a4530d has only the first part. The folders 355ced88, 8353acba and d4f620e2 hold single files in the
formats of dbd376b4, written by those earlier commits. The fixtures' keys are made here and protect nothing.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from compatibility import record_runbooks
from compatibility.cli_site import (
    CHECKPOINT_STEP,
    JOURNAL,
    LAST_STEP,
    NODES,
    PASSPHRASE,
    QUERIES,
    SNAPSHOT_STEP,
    YES,
    Site,
)
from compatibility.releases import HERE
from support.services import nvml_stub
from support.services.postgres import postgres

DAY = "2026-09-01"
XID = "NVRM: Xid (PCI:0000:3b:00): 48, pid=1, name=python, an uncorrectable double bit error"


def init(site):
    site.run("gridctl", "init", "stored", "--passphrase-file", "-", types=PASSPHRASE)
    site.watch("--listen", "127.22.0.9:7440")


def enrol(site, **sources):
    init(site)
    for node, address in NODES.items():
        token = site.data("enroll", node, "--address", address, "--rack", "r1")["token"]
        site.run("gridagent", "join", token, "--home", site.root / node)
    for node, source in sources.items():
        with (site.root / node / "agent.toml").open("a") as config:
            print(f'sources = ["{source}"]', file=config)
    site.serve()


def lose_a_node(site):
    site.limit(10)
    processes = [*site.train("moved", 7501), site.park()]
    site.reach(10)
    site.limit(10**6)
    site.until(lambda: [len(job["ranks"]) for job in site.data("jobs")] == [2])
    (site.root / "job/kernel.log").write_text(f"{XID}\n")
    (incident,) = site.until(lambda: site.data("incidents"))
    site.run("gridctl", "swap", "apply", site.data("swap", "plan", "n2")["id"], *YES)
    site.run("gridctl", "incident", "note", incident["id"], "the board is replaced")
    site.run("gridctl", "uncordon", "n2", *YES)
    site.end(processes)
    for path in (*site.root.glob("job/wa*"), *site.root.glob("job/rank-*")):
        path.unlink()
    return {"incident": incident["id"], "run": site.data("run", "list")[0]["id"]}


def store_state(site):
    site.limit(3)
    site.train("kept", 7502)
    site.park()
    site.reach(3)
    site.run("gridctl", "checkpoint", "start", "kept", "--every", CHECKPOINT_STEP, *YES)
    site.reach(CHECKPOINT_STEP + 2)
    site.until(lambda: [one for one in site.data("checkpoint", "list", "kept") if one["state"] == "written"])
    site.run("gridctl", "checkpoint", "stop", "kept", *YES)
    site.run("gridctl", "snapshot", "kept", "--every", SNAPSHOT_STEP, "--disk-every", SNAPSHOT_STEP, *YES)
    site.reach(LAST_STEP)
    site.until(lambda: len(list(site.root.glob("n?/snapshots/*/*.snapshot"))) == 2)
    site.run("gridctl", "history", "compact")


def anonymous(member):
    member.uname = member.gname = ""
    return member


def pack(site, path, *names):
    with tarfile.open(path, "w:gz") as archive:
        for name in names:
            archive.add(site.root / name, name, filter=anonymous)


def write_facts(path, facts):
    path.write_text(json.dumps({"day": DAY, **facts}, indent=0) + "\n")


def homes(site, out):
    """A controller's and three agents' homes, with a checkpoint and snapshots."""
    (site.root / "job/kernel.log").touch()
    enrol(site, n2=f"log:{site.root}/job/kernel.log?as=kmsg")
    ids = lose_a_node(site)
    store_state(site)
    for incident in site.data("incidents"):
        if incident["job"] == "moved":  # while it is open its choice changes, and with that its keys
            site.run("gridctl", "incident", "close", incident["id"], "--verdict", "unknown", *YES)
    facts = {"ids": ids, "digests": site.digests(), "json_keys": site.json_keys(QUERIES, **ids)}
    site.end(site.processes[4:])
    facts["journal"] = site.data(*JOURNAL)
    site.end(site.processes[:], signal.SIGTERM)
    write_facts(out / "facts.json", facts)
    pack(site, out / "homes.tar.gz", "operator", *NODES)


def runbooks(site, out):
    """A controller's home after every runbook, and the record of a job with quorum steps."""
    stub = nvml_stub.Stub(nvml_stub.compiled(site.root / "nvml"))
    stub.set("count", 1)
    stub.set("0/power_limit_mw", 700_000)
    site.environment |= {"LD_LIBRARY_PATH": str(stub.root), "GPU_STUB": str(stub.root)}
    site.environment["CUDA_VISIBLE_DEVICES"] = "0"  # gives each rank a GPU to evacuate
    enrol(site, n1="nvml")
    listing = "from gridctl.model.runbooks import RUNBOOKS; print(*RUNBOOKS)"
    known = subprocess.check_output([sys.executable, "-c", listing], cwd=site.root, text=True).split()
    record_runbooks.run_all(site, known)
    done = record_runbooks.done(site)
    assert done >= set(known), f"add to record_runbooks.py: {set(known) - done}"
    site.end(site.processes[1:], signal.SIGTERM)
    # No agent runs when the answers are compared, and the advice for a node depends on whether it reports.
    site.until(lambda: not any(node["reachable"] for node in site.data("nodes")))
    answers = {query: site.data(*query.split()) for query in record_runbooks.QUERIES}
    views = {name: site.view(name) for name in ("plans", "runs")}
    site.end(site.processes[:], signal.SIGTERM)
    write_facts(site.root / "facts.json", {"answers": answers, "views": views})
    # The history would double the size, and is computed from the journal.
    kept = ("fleet.toml", "tenants.toml", "holder", "trust", "journal")
    pack(site, out / "runbooks.tar.gz", "facts.json", "quorum-record", *(f"operator/{name}" for name in kept))


def cluster(site, out):
    """A home with a tenant and a split key, as a backup and in PostgreSQL. It has no nodes, to stay small."""
    init(site)
    site.run("gridctl", "tenant", "add", "acme", "--users", "alice", "--restores-from", "default", *YES)
    site.run("gridctl", "keys", "split", "default", "shares", "--holders", "ann,bob,cy", *YES)
    site.unlock("ann", "bob")
    site.run("gridctl", "history", "compact")
    facts = {"tenants": site.data("tenant", "list"), "keys": site.data("keys", "status")}
    facts["journal"] = site.data(*JOURNAL)
    site.run("gridctl", "backup", "create", "home.gridbackup", "--passphrase-file", "-", types=PASSPHRASE)
    site.end(site.processes[:], signal.SIGTERM)
    with postgres() as server:
        url = server.url(server.new_database())
        place = ("--listen", "127.22.0.9:7440", "--history", site.root / "history")
        site.run("gridctl", "ha", "enable", "--database", "-", *place, *YES, types=url)
        site.watch()
        site.until(site.leads)
        site.run("gridctl", "ha", "invite", "invitation.json", *YES)
        site.end(site.processes[:], signal.SIGTERM)
        dump = subprocess.check_output(["pg_dump", "--no-owner", "--inserts", url], text=True)
    # Older releases of psql do not know the meta-commands of a newer pg_dump.
    (site.root / "database.sql").write_text(re.sub(r"(?m)^\\.*\n", "", dump))
    write_facts(site.root / "facts.json", facts)
    names = ("facts.json", "shares", "home.gridbackup", "invitation.json", "database.sql", "history")
    pack(site, out / "cluster.tar.gz", *names)


PARTS = {part.__name__: part for part in (homes, runbooks, cluster)}


def main(commit, *parts):
    (out := HERE / commit).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as release:
        archive = subprocess.check_output(["git", "archive", commit], cwd=HERE.parents[1])
        subprocess.run(["tar", "-x"], cwd=release, input=archive, check=True)
        os.environ["PYTHONPATH"] = f"{release}:{release}/agent"
        for part in parts or PARTS:
            with tempfile.TemporaryDirectory() as folder, closing(Site(Path(folder), DAY)) as site:
                PARTS[part](site, out)


if __name__ == "__main__":
    main(*sys.argv[1:])
