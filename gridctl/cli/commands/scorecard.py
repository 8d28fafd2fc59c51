"""`gridctl scorecard`: rate the fleet, its node classes and candidates."""

import typer

app = typer.Typer(no_args_is_help=True)


@app.callback()
def scorecard() -> None:
    """Rate the fleet, its node classes and nodes on offer."""
