"""Assemble the subcommands of `gridctl incident`."""

import typer

from gridctl.cli.commands import incident_actions, incidents, postmortem

app = typer.Typer(no_args_is_help=True, help="Show, acknowledge, close or report an incident.")
for verb in (incidents.show, *incident_actions.VERBS, *postmortem.VERBS):
    app.command()(verb)
