"""The guide's commands under a real systemd, which enforces the units' restrictions."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.fleets.agents import wait_for
from support.programs import need
from support.services.systemd import Machine, machine

pytestmark = pytest.mark.matrix
TESTS = Path(__file__).parents[2]
GUIDE = (TESTS.parent / "docs/deploy/systemd.md").read_text()
ODD = "a b%n${HOME}'\"\\é"
PARK = """
import os, pathlib
from support.fleets.agents import Client
agent = Client("https://127.0.0.1:7443", pathlib.Path(os.environ["GRIDCTL_HOME"], "trust"))
agent.lease(ttl_s=5)
print(agent.op("spare.park", deadline_s=240))
"""


def block(language: str) -> str:
    return re.findall(f"```{language}\n(.*?)```", GUIDE, re.DOTALL)[0]


@pytest.fixture
def host() -> Iterator[Machine]:
    need("pdsh", "ansible-playbook")
    with machine() as made:
        made.environment |= {"HOME": "/srv", "GRIDCTL_HOME": f"/etc/{ODD}", "AGENT": f"/var/lib/{ODD}"}
        yield made


def status(host: Machine) -> Any:
    return json.loads(host.sh('gridagent status --home "$AGENT"', check=False) or "{}")


def pid_of(host: Machine, unit: str) -> int:
    return int(host.sh(f"systemctl show --value -p MainPID {unit}"))


def service_answers(host: Machine) -> bool:
    found = json.loads(host.sh("gridctl controller status -o json", check=False) or "{}")
    return bool(found.get("pid") == pid_of(host, "gridctl") and found["nodes_reachable"])


@pytest.mark.parametrize("user", ["root", "daemon"])
def test_three_commands_and_restarts(host: Machine, user: str) -> None:
    init, deploy, pdsh = block("sh").replace("head:", "127.0.0.1:").splitlines()
    host.sh(f"echo a long passphrase | {init} --passphrase-file -")
    host.sh(f'ln -s "$(python -c "import sys; print(sys.prefix)")" "env 5%"; chown -R {user} "$GRIDCTL_HOME"')
    options = f'--agent-user {user} --agent-home "$AGENT" --agent-python "/srv/env 5%/bin/python"'
    # Without a sudo to call, `--install` is for root alone.
    owner = f"runuser -u {user} --"
    host.sh(
        f"chown {user} .; {owner} {deploy if user == 'root' else deploy.removesuffix('--install')} {options}"
    )
    assert ("unchanged" in host.sh("sh gridctl-deploy/install-controller.sh")) == (user == "root")
    assert "installed and running" in host.sh(pdsh.replace("001-256", "001").replace("ssh %h sudo", ""))
    wait_for("the node is watched", lambda: service_answers(host))
    wait_for(
        "the kernel log is read",
        lambda: any((s["name"], s["state"]) == ("kmsg", "working") for s in status(host)["sources"]),
    )
    assert "Seccomp:\t2" in host.sh(f"cat /proc/{pid_of(host, 'gridctl')}/status")

    before = pid_of(host, "gridagent")
    (host.root / "srv/play.yml").write_text(block("yaml"))
    assert re.search(
        "ok=1 +changed=0", host.sh("ANSIBLE_REMOTE_TMP=/srv ansible-playbook -i gpu, -c local play.yml")
    )
    assert pid_of(host, "gridagent") == before

    assert ".tar" in host.sh("gridctl collect gpu-001 --out /var/tmp >&2; ls /var/tmp")
    said = host.sh(f"PYTHONPATH={shlex.quote(str(TESTS))} python -c {shlex.quote(PARK)}")
    spares = [(spare["pid"], True) for spare in status(host)["spares"]]
    assert spares, said
    for ending in ("systemctl restart gridagent", "systemctl kill --kill-who=main -s KILL gridagent"):
        host.sh(ending)
        wait_for(
            "the spare is back",
            lambda: [(s["pid"], s["connected"]) for s in status(host).get("spares", ())] == spares,
        )
        assert before != pid_of(host, "gridagent")
        before = pid_of(host, "gridagent")

    host.sh(f"systemctl stop gridctl; {owner} gridctl nodes; systemctl start gridctl")
    wait_for("it takes over from the command's controller", lambda: service_answers(host))
    host.sh("systemctl kill -s KILL gridctl")
    wait_for("it is restarted", lambda: service_answers(host))
    host.sh("gridctl controller stop")
    wait_for("it stays stopped", lambda: host.sh("systemctl is-active gridctl", check=False) == "inactive")
