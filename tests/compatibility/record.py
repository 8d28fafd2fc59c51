"""Write a release's fixtures with that release's code.

    git worktree add /tmp/release COMMIT
    PYTHONPATH=/tmp/release:/tmp/release/agent python tests/compatibility/record.py tests/compatibility/COMMIT

The keys in the homes are made here and protect nothing.
"""

import json
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from cli_site import CHECKPOINT_STEP, LAST_STEP, NODES, SNAPSHOT_STEP, YES, Site

DAY = "2026-09-01"
XID = "NVRM: Xid (PCI:0000:3b:00): 48, pid=1, name=python, an uncorrectable double bit error"


def enrol(site):
    site.run("gridctl", "init", "stored", "--passphrase-file", "-", types="protects nothing\n")
    site.watch("--listen", "127.22.0.9:7440")
    for node, address in NODES.items():
        token = site.data("enroll", node, "--address", address, "--rack", "r1")["token"]
        site.run("gridagent", "join", token, "--home", site.root / node)
    (site.root / "job/kernel.log").touch()
    with (site.root / "n2/agent.toml").open("a") as config:
        print(f'sources = ["log:{site.root}/job/kernel.log?as=kmsg"]', file=config)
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
    site.until(lambda: [one for one in site.data("checkpoint", "ls", "kept") if one["state"] == "written"])
    site.run("gridctl", "checkpoint", "stop", "kept", *YES)
    site.run("gridctl", "replicate", "kept", "--every", SNAPSHOT_STEP, "--disk-every", SNAPSHOT_STEP, *YES)
    site.reach(LAST_STEP)
    site.until(lambda: len(list(site.root.glob("n?/snapshots/*/*.snapshot"))) == 2)
    site.run("gridctl", "history", "compact")


def anonymous(member):
    member.uname = member.gname = ""
    return member


def main(out):
    out.mkdir(exist_ok=True)
    offered = subprocess.check_output([sys.executable, Path(__file__).with_name("offered.py")])
    (out / "offered.txt").write_bytes(offered)
    with tempfile.TemporaryDirectory() as folder, closing(Site(Path(folder), DAY)) as site:
        enrol(site)
        ids = lose_a_node(site)
        store_state(site)
        facts = {"day": DAY, "ids": ids, "digests": site.digests(), "json_keys": site.json_keys(**ids)}
        site.end(site.processes[4:])
        facts["journal"] = site.data("sql", "SELECT seq, hash FROM events ORDER BY seq")
        site.end(site.processes[:], signal.SIGTERM)
        (out / "facts.json").write_text(json.dumps(facts, indent=0) + "\n")
        with tarfile.open(out / "homes.tar.gz", "w:gz") as archive:
            for home in ("operator", *NODES):
                archive.add(site.root / home, home, filter=anonymous)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
