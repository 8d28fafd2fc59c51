"""Confirmation before an action: a person types a name and a reason, or a script passes --yes --reason."""

import getpass
import socket
import sys
from dataclasses import dataclass

import typer

from gridctl.cli.output import print_notice
from gridctl.errors import Refused


@dataclass(frozen=True)
class Consent:
    """A user's confirmation. The controller decides whether it is sufficient."""

    who: str
    reason: str
    typed: str = ""
    yes: bool = False


def who() -> str:
    """Return `user@host` of the current user, for the journal."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        user = "unknown"
    return f"{user}@{socket.gethostname()}"


def check_can_confirm(*, yes: bool, reason: str) -> None:
    """Raise now if `consent` would fail without prompting; call this before lengthy preparation."""
    if yes and not reason.strip():
        raise typer.BadParameter("--yes needs --reason, which is recorded in the journal")
    if not yes and not sys.stdin.isatty():
        raise Refused(
            "not-confirmed", "cannot prompt: stdin is not a terminal; pass --yes --reason TEXT instead"
        )


def consent(name: str, *, yes: bool, reason: str) -> Consent:
    """Prompt for `name` and a reason on the terminal, unless `yes` is set.

    Raises:
        typer.BadParameter: --yes was given without a reason.
        Refused: stdin is not a terminal, or the user did not confirm.
    """
    check_can_confirm(yes=yes, reason=reason)
    if yes:
        return Consent(who=who(), reason=reason.strip(), yes=True)
    print_notice(f"To confirm, type {name} (anything else cancels).")
    typed = prompt_line("name: ")
    if typed != name:
        raise Refused("not-confirmed", f"{typed!r} does not match {name!r}; nothing was changed")
    reason = reason.strip() or prompt_line("reason: ")
    if not reason:
        raise Refused("not-confirmed", "a reason is required for the journal; nothing was changed")
    return Consent(who=who(), reason=reason, typed=typed)


def prompt_line(prompt: str) -> str:
    """Prompt for one line of input. The prompt goes to stderr because stdout is for data."""
    print(prompt, end="", file=sys.stderr, flush=True)
    line = sys.stdin.readline()
    if not line:
        raise Refused("not-confirmed", "end of input at the prompt; nothing was changed")
    return line.strip()
