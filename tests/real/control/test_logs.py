"""`gridctl logs` with real agents, runners, spares and a controller."""

import json
import re
import signal
import subprocess
import sys

from gridctl.demo.night.fleet import JOB
from support.fleets.restarting import restart_fleet


def test_one_stream_across_a_swap_and_a_restart():
    with restart_fleet(spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=3")
        fleet.until(fleet.parked, "the spare")
        followed = fleet.root / "followed"
        with followed.open("w") as file:
            command = [sys.executable, "-m", "gridctl", "logs", JOB, "--rank=1", "-f", "-o", "json"]
            follower = subprocess.Popen(command, env=fleet.environ, stdout=file)
        try:
            fleet.order(
                "once-1", r"print('\x1b[31mbefore\x1b[0m HF_TOKEN=abc'); raise ValueError('bad batch')"
            )
            fleet.until(lambda: "restarted on n2" in followed.read_text(), "the restart")
            fleet.trains_on()
            assert fleet.rungs() == ["restart"]
            fleet.do("swap", "apply", fleet.data("swap", "plan", "n2")["id"])
            fleet.order("once-1", r"print('10%\r100%')")
            fleet.until(lambda: "100%" in followed.read_text(), "output on the spare")
            fleet.finish()
            assert follower.wait(120) == 0
        finally:
            follower.kill()
        whole = fleet.cli("logs", JOB, "--rank", "1").stdout
        assert re.search(
            r"\A--- rank 1 started on n2 ---\n.*^before HF_TOKEN=\[redacted]$"
            r".*^--- rank 1 restarted on n2: [^\n]*bad batch.*^--- rank 1 \w+ [^\n]*n4[^\n]*\(run .*^100%$",
            whole,
            re.DOTALL | re.MULTILINE,
        ), whole
        texts = [line["text"] for line in fleet.data("logs", f"{JOB}/1")]
        assert sorted(json.loads(line)["text"] for line in followed.read_text().splitlines()) == sorted(texts)
        assert fleet.cli("logs", JOB, "--rank=1", "--tail=1").stdout == whole.splitlines(keepends=True)[-1]
        assert fleet.cli("logs", JOB, "--rank=7").returncode == fleet.cli("logs", "none").returncode == 4
        fleet.signal_node("n2", signal.SIGKILL)
        first = fleet.cli("logs", JOB, "--rank=1").stdout.splitlines()[0]
        assert first == "--- output of rank 1 on n2 is missing: n2 cannot be reached ---"
