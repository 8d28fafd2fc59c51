"""A fleet of three nodes that is driven through its public interface alone, so that any release can run it.

clock.c sets its processes' clock to a day in the past, because the certificates of a stored fleet expire.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import httpx

from support import archives
from support.programs import need

NODES = {"n1": "127.22.0.1", "n2": "127.22.0.2", "n3": "127.22.0.3"}
PASSPHRASE = "protects nothing\n"
YES = ("--yes", "--reason", "a drill")
JOURNAL = ("sql", "SELECT seq, hash FROM events ORDER BY seq")
CHECKPOINT_STEP, SNAPSHOT_STEP, LAST_STEP = 20, 45, 70
#: Each is run with `-o json`, while the job `kept` trains and a spare is parked.
QUERIES = (
    "fleet; nodes; nodes n1; jobs; jobs kept; spares; topology; incidents --all; incident show {incident};"
    " risk; risk n1; version; run list; run show {run}; standby list; checkpoint list kept;"
    " checkpoint show kept@20; maintain list; quarantine list; journal verify; audit verify; audit show;"
    " notify status; history stats; policy list; ask swaps; ask mttr; swap plan n1; keys status; tenant list;"
    " team list; attest status; fabric paths; policy status; config show; controller status"
).split("; ")

#: Stored snapshots are put into a running series. That must be one without signatures, as each of theirs was.
EARLIER_AGENT = """\
import importlib.util, pkgutil, runpy
from msgspec.structs import replace
room = "gridagent.node" if importlib.util.find_spec("gridagent.node") else "gridagent"
Daemon = pkgutil.resolve_name(f"{room}.daemon:Daemon")
status = Daemon.status
def unsigned(self):
    found = status(self)
    return replace(found, signs_snapshots=False) if hasattr(found, "signs_snapshots") else found
Daemon.status = unsigned
runpy.run_module("gridagent", run_name="__main__")
"""


class Site:
    def __init__(self, root: Path, day: str) -> None:
        self.root, self.processes = root, []
        offset_s = datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp() - time.time()
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
            "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
            "GRIDCTL_HOME": str(root / "operator"),
            "PYTHON_KEYRING_BACKEND": "keyring.backends.fail.Keyring",
            "OMP_NUM_THREADS": "1",
            "GRIDAGENT_DISCOVER": "0",
            "LD_PRELOAD": str(root / "clock.so"),
            "CLOCK_OFFSET_S": f"{offset_s:.0f}",
        }
        clock = Path(__file__).with_name("clock.c")
        subprocess.run([need("gcc"), "-shared", "-fPIC", "-o", root / "clock.so", clock], check=True)
        (root / "job").mkdir()
        (root / "job/earlier_agent.py").write_text(EARLIER_AGENT)
        for script in Path(__file__).parent.glob("train*.py"):
            shutil.copy(script, root / "job")

    def start(self, *words, **variables):
        with (self.root / "processes.log").open("a") as log:
            process = subprocess.Popen(
                ["python", "-m", *map(str, words)],
                env=self.environment | {name: str(value) for name, value in variables.items()},
                cwd=self.root / "job",
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    def run(self, *words, types="", check=True):
        command = ["python", "-m", *map(str, words)]
        done = subprocess.run(
            command, env=self.environment, cwd=self.root, input=types, capture_output=True, text=True
        )
        assert not (check and done.returncode), (words, done.stdout, done.stderr)
        return done.stdout

    def data(self, *words):
        return json.loads(self.run("gridctl", *words, "-o", "json"))

    def view(self, name):
        socket = httpx.HTTPTransport(uds=str(self.root / "operator/controller.sock"))
        with httpx.Client(transport=socket, timeout=120) as controller:
            return controller.get(f"http://controller/v1/view/{name}").raise_for_status().json()

    def until(self, poll):
        deadline_s = time.monotonic() + 180
        while not (found := poll()):
            failed = time.monotonic() > deadline_s or any(process.poll() for process in self.processes)
            assert not failed, (self.root / "processes.log").read_text()
            time.sleep(0.1)
        return found

    def watch(self, *words):
        self.start("gridctl", "watch", *words)
        self.until((self.root / "operator/controller.sock").exists)

    def leads(self):
        return "leader" in self.run("gridctl", "ha", "status", "-o", "jsonpath={.items[*].role}", check=False)

    def unlock(self, *holders):
        for holder in holders:
            self.run("gridctl", "keys", "unlock", "default", "--share", f"shares/{holder}.share")

    def serve(self):
        for node in NODES:
            self.start("earlier_agent", "serve", "--home", self.root / node)
        self.until(lambda: all(node["status"] for node in self.data("nodes")))

    def train(self, job, port, *flags, nodes=("n1", "n2"), script=("train.py",)):
        place = {"WORLD_SIZE": len(nodes), "LOCAL_RANK": 0, "MASTER_ADDR": NODES["n1"], "MASTER_PORT": port}
        words = ("--job", job, *flags, "--", "python", *script)
        return [
            self.start("gridagent", "exec", "--home", self.root / node, *words, RANK=rank, **place)
            for rank, node in enumerate(nodes)
        ]

    def park(self, node="n3"):
        spare = self.start("gridagent", "park", "--home", self.root / node)
        self.until(lambda: node in self.parked())
        return spare

    def parked(self):
        return [one["node"] for one in self.data("spares") if one["state"] == "parked"]

    def limit(self, step):
        (self.root / "job/limit.new").write_text(str(step))
        (self.root / "job/limit.new").replace(self.root / "job/limit")

    def reach(self, step):
        self.limit(step)
        self.until(lambda: all((self.root / f"job/waits-{rank}-{step}").exists() for rank in (0, 1)))

    def state_of(self, job):
        return next((one["state"] for one in self.data("jobs") if one["name"] == job), "")

    def digests(self):
        """Step -> digest of the weights, of each rank."""
        files = (self.root / f"job/rank-{rank}.txt" for rank in (0, 1))
        return [dict(map(str.split, file.read_text().splitlines())) for file in files]

    def json_keys(self, queries, **ids):
        """Query -> the path of each key in its answer."""
        return {query: sorted(set(paths(self.data(*query.format(**ids).split())))) for query in queries}

    def end(self, processes, number=signal.SIGKILL):
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, number)
            process.wait(60)
            self.processes.remove(process)

    def close(self):
        self.end(self.processes[::-1])


def unpack(path, root):
    archives.unpack(path, root, kind="tar")
    return root


def lost(stored, today, above=""):
    """Yield each stored value that differs today. Objects may have gained keys, and lists later items."""
    if isinstance(stored, dict) and isinstance(today, dict):
        for key, item in stored.items():
            yield from lost(item, today.get(key, ...), f"{above}.{key}")
    elif isinstance(stored, list) and isinstance(today, list) and len(today) >= len(stored):
        for place, item in enumerate(stored):
            yield from lost(item, today[place], f"{above}[{place}]")
    elif stored != today:
        yield above, stored, today


def paths(value, above=""):
    if isinstance(value, list):
        for item in value:
            yield from paths(item, f"{above}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            yield f"{above}.{key}"
            yield from paths(item, f"{above}.{key}")
