"""`gridctl finops`: what failures cost, and what to buy."""

import typer

from gridctl.cli.commands.finops_goodput import goodput
from gridctl.cli.commands.finops_report import report
from gridctl.cli.commands.finops_spares import spares
from gridctl.cli.commands.finops_spend import forecast, restart

app = typer.Typer(no_args_is_help=True)


@app.callback()
def finops() -> None:
    """Work out what failures cost, and how many spares to hold.

    An input comes from its flag, else from --prices, --scenario, finops.toml, the fleet's record or a prior.
    Write an uncertain one as LOW..HIGH or LOW..VALUE..HIGH.
    """


app.command()(goodput)
app.command()(spares)
app.command()(forecast)
app.command()(restart)
app.command()(report)
