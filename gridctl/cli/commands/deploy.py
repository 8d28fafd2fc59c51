"""`gridctl deploy`: write systemd units, alert rules and firewall rules."""

import os
import pwd
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from gridctl.cli import complete, job_names
from gridctl.cli.commands.trust import change_trust
from gridctl.cli.context import Console, seconds
from gridctl.cli.output import emit, print_notice
from gridctl.cli.runner import Change, changes
from gridctl.deploy.firewall import PORTS, rules_for
from gridctl.errors import GridctlError, NoResponse, UsageError
from gridctl.home import Home
from gridctl.model.fleet import Node
from gridctl.model.security.team import TrustRequest

app = typer.Typer(help="Write systemd units, alert rules and firewall rules.", no_args_is_help=True)

Folder = Annotated[Path, typer.Argument(help="Write the files into this directory.")]
FOLDER = Path("gridctl-deploy")
_NO_ADDRESS = "the controller has no address yet: run `gridctl controller start --listen HOST:PORT`"


@app.command()
@changes("enrol nodes or install a unit", confirmed=False, output=False)
def systemd(
    change: Change,
    folder: Folder = FOLDER,
    nodes: Annotated[
        str, typer.Option(metavar="HOSTLIST", help="Put a join token for these nodes into their script.")
    ] = "",
    slurm: Annotated[
        bool, typer.Option("--slurm", help="Take the nodes and their racks from Slurm.")
    ] = False,
    ttl: Annotated[str, typer.Option(metavar="TIME", help="Set the token's lifetime, up to 7d.")] = "1h",
    install: Annotated[
        bool, typer.Option("--install", help="Install and start the controller's unit here, with sudo.")
    ] = False,
    agent_python: Annotated[
        str, typer.Option(metavar="PATH", help="Name the nodes' training Python (default: gridctl's own).")
    ] = "",
    agent_user: Annotated[
        str, typer.Option(metavar="USER", help="Run the agents as this user; only root serves all users.")
    ] = "root",
    agent_home: Annotated[
        str, typer.Option(metavar="PATH", help="Set the agents' directory.")
    ] = "/var/lib/gridagent",
) -> None:
    """Write hardened units for agent and controller, and a script that installs each.

    The controller's unit runs this home as its owner. Nothing is installed without --install.
    """
    from gridctl.config.files import load_fleet
    from gridctl.deploy import systemd as units

    ttl_s = seconds(ttl)
    change.console.require_local("write the controller's unit")
    home, listen = change.console.home, _listen_address(change.console.home)
    if nodes or slurm or install:
        if nodes or slurm or change.console.read_only_flag:  # a read-only fleet needs a controller too
            change.check_writable()
        load_fleet(home)  # says what to do without one
        if not listen:
            raise UsageError(_NO_ADDRESS)
    agent = units.agent(agent_python or sys.executable, agent_home, agent_user)
    controller = units.controller(sys.executable, home, _owner(home), listen, os.environ)
    _write(folder, {})  # fail before a token exists
    token, hosts = "", "NODES"
    if nodes or slurm:
        made = change_trust(change.console, "enroll", TrustRequest(name=nodes, slurm=slurm, ttl_s=ttl_s))
        token, hosts = made.token, made.nodes or nodes
        print_notice(f"install-agent.sh holds a secret token, valid for {ttl}. {made.notice}".strip())
    _write(folder, {f"{service.name}.service": service.unit for service in (controller, agent)})
    here, there = "install-controller.sh", "install-agent.sh"
    _write(folder, {here: controller.install_script(), there: agent.install_script(token)}, 0o700)
    if not listen:
        print_notice(f"gridctl: warning: {_NO_ADDRESS}, then write these files again")
    if install:
        _run_as_root(folder / here)
    else:
        print_notice(f"On this machine: sudo sh {shlex.quote(str(folder / here))}")
    each = f"ssh %h sudo sh < {shlex.quote(str(folder / there).replace('%', '%%'))}"
    print_notice(f"For the nodes: {shlex.join(['pdsh', '-S', '-R', 'exec', '-w', hosts, 'sh', '-c', each])}")
    served = "all users" if agent.user in ("root", "0") else agent.user
    print_notice(f"The agents will run {agent.python}, and protect the jobs of {served} (--agent-user).")


@app.command()
def prometheus(
    context: typer.Context,
    folder: Folder = FOLDER,
    trust: Annotated[
        Path, typer.Option(help="Name the directory in which Prometheus has its certificate.")
    ] = Path("/etc/prometheus/gridctl"),
) -> None:
    """Write alert rules, a Grafana dashboard, and a configuration that scrapes the controller and agents.

    Prometheus asks the controller for the nodes, so new ones need no change.
    """
    from gridctl.deploy.prometheus import files

    console = Console.of(context)
    console.require_local("write the configuration of Prometheus")
    controllers = _running_at(console.home) or list(filter(None, [_listen_address(console.home)]))
    _write(folder, files(controllers, trust.absolute()))
    if not controllers:
        print_notice(f"gridctl: warning: {_NO_ADDRESS}, then write these files again")
    print_notice(f"Prometheus needs a certificate in {trust}: `gridctl grant prometheus DIR --days 90`")


def _listen_address(home: Home) -> str:
    from gridctl.config.ha_settings import load_settings

    if settings := load_settings(home):
        return settings.listen
    return home.listen_file.read_text("utf-8", "replace").strip() if home.listen_file.exists() else ""


@app.command()
def firewall(
    context: typer.Context,
    job: Annotated[str, typer.Argument(help="Specify the job.", autocompletion=complete.jobs)],
    allow: Annotated[
        list[str] | None, typer.Option(metavar="NETWORK", help="Also admit this address or network.")
    ] = None,
    ports: Annotated[str, typer.Option(metavar="LIST", help="Confine these ports.")] = PORTS,
) -> None:
    """Print nftables rules that confine a job's ports to its nodes and the spares.

    They cover all listeners of the job's user on these ports. Nothing is applied.
    """
    console = Console.of(context)
    job = job_names.resolve(console, job)
    emit(rules_for(job, console.controller.view("nodes", Node), ports, allow or ()))
    if ports == PORTS:
        print_notice(f"a MASTER_PORT outside {PORTS} stays open: add it with --ports")
    print_notice("print and load them again before this user's ranks or spares start on another node")


def _running_at(home: Home) -> list[str]:
    """Return the HOST:PORT of all the fleet's controllers, if this home's runs and has one."""
    from gridctl.client.spawn import connect_running

    with suppress(NoResponse), connect_running(home) as client:
        health = client.health()
        urls = {health.get("url", ""), *health.get("controllers", ())}
        return sorted(url.removeprefix("https://") for url in urls if url)
    return []


def _owner(home: Home) -> str:
    uid = home.config.stat().st_uid if home.config.exists() else os.getuid()
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _write(folder: Path, files: Mapping[str, str], mode: int = 0o644) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            (folder / name).unlink(missing_ok=True)  # it may have a wider mode
            (folder / name).touch(mode, exist_ok=False)
            (folder / name).write_text(text, encoding="utf-8")
    except OSError as error:
        raise GridctlError(f"cannot write to {folder}: {error.strerror}; name another directory") from error
    emit("".join(f"{folder / name}\n" for name in files))


def _run_as_root(script: Path) -> None:
    import subprocess

    command = [*(["sudo"] if os.geteuid() != 0 else []), "sh", str(script.absolute())]
    with suppress(FileNotFoundError):  # no sudo
        if subprocess.run(command, stdout=sys.stderr, check=False).returncode == 0:
            return
    raise GridctlError(f"the controller's service was not started; to try again, run {script} as root")
