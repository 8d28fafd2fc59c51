"""`gridctl watch`: run the controller in this terminal."""

from typing import Annotated

import typer

from gridctl.cli.context import Console


def watch(
    context: typer.Context,
    listen: Annotated[
        str,
        typer.Option(
            help="Accept node joins and certificate renewals here. HOST is the address nodes connect to.",
            metavar="HOST:PORT",
        ),
    ] = "",
) -> None:
    """Run the controller in this terminal until Ctrl-C.

    Other commands find it automatically, and start their own controller if none is running.
    """
    from gridctl.control import main

    console = Console.of(context)
    main(console.home, read_only=console.read_only, listen=listen)
