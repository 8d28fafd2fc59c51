"""`gridctl watch`: run the controller in this terminal."""

from typing import Annotated

import typer

from gridctl.cli.confirm import who
from gridctl.cli.context import Console
from gridctl.cli.output import print_notice
from gridctl.client import routes
from gridctl.errors import NoResponse
from gridctl.home import Home
from gridctl.model.security.team import StopRequest

Listen = Annotated[
    str,
    typer.Option(
        help="Accept nodes and colleagues here. HOST is the address they connect to. It is remembered until"
        " --listen off.",
        metavar="HOST:PORT",
    ),
]


def watch(context: typer.Context, listen: Listen = "") -> None:
    """Run the controller in this terminal until Ctrl-C.

    Other commands find it automatically, and start their own in the background if none is running. With
    --listen, this one takes over from such a controller.
    """
    from gridctl.control import main

    console = Console.of(context)
    console.require_local("run a controller")
    read_only = console.read_only
    took_over = bool(listen) and not console.read_only_flag and _take_over(console.home, listen)
    try:
        main(console.home, read_only=read_only, listen=listen)
    except Exception:
        if took_over:
            console.home.stopped_file.unlink(missing_ok=True)
        raise


def _take_over(home: Home, listen: str) -> bool:
    """Stop a controller that a command started, and return whether there was one."""
    from gridctl.client.spawn import connect_running, stop_running

    try:
        client = connect_running(home)
    except NoResponse:
        return False
    if not client.health().get("background"):
        return False
    client.request(routes.LISTEN, listen)  # an unusable address must not cost the fleet its controller
    pid = stop_running(home, StopRequest(who=who(), reason="`gridctl watch` takes over"))
    print_notice(f"took over from controller {pid}, which ran in the background")
    return True
