"""`gridctl notify`: show receivers and delivery status, send a test, and manage silences."""

from typing import Annotated

import typer

from gridctl.actions import notify
from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, key_columns, print_notice
from gridctl.cli.page import Output, Page, listing, local_time, present, to_full_builtins
from gridctl.cli.runner import Change, changes
from gridctl.client import routes
from gridctl.model.display.notices import NotifyStatus, format_matchers

app = typer.Typer(no_args_is_help=True, help="Test, inspect or silence notifications.")

RECEIVERS = (
    *attribute_columns("name", "kind"),
    Column("incidents", lambda r: r.threads, " ".join),
)
LATE = (
    *attribute_columns("receiver", "event"),
    Column("incident", lambda n: n.thread),
    Column("attempts", lambda n: n.attempts),
    Column("next_unix_s", lambda n: n.next_unix_s, local_time),
    Column("why", lambda n: n.why, wraps=True),
)
SILENCES = (
    Column("id", lambda s: s.id),
    Column("of", lambda s: format_matchers(s.match), label="matches"),
    Column("until_unix_s", lambda s: s.until_unix_s, local_time),
    Column("who", lambda s: s.who),
    Column("reason", lambda s: s.reason, wraps=True),
)
TEST_RESULTS = (
    *key_columns("receiver", "kind"),
    Column("answer", lambda r: r["answer"], wraps=True),
)


@app.command()
def status(context: typer.Context, output: Output = Format.table) -> None:
    """Show receivers, undelivered notifications and silences."""
    present(_status_page(Console.of(context).controller.request(routes.NOTIFY)), output)


def _status_page(found: NotifyStatus) -> Page:
    below = [
        Page(data=None, columns=LATE, items=found.late, title="Not delivered yet"),
        Page(data=None, columns=SILENCES, items=found.silences, title="Silences"),
    ]
    facts = [("file", found.file), ("error", found.error), ("not sending", found.read_only)]
    empty = f"no notifications are sent: {found.file} defines no receiver"
    return Page(
        data=to_full_builtins(found),
        columns=RECEIVERS,
        items=found.receivers,
        facts=facts,
        below=below,
        empty=empty,
    )


@app.command("test")
@changes("send a notification", confirmed=False)
def try_out(
    change: Change,
    receiver: Annotated[
        str, typer.Argument(help="Test only this receiver of notify.toml (default: all).")
    ] = "",
) -> None:
    """Send a test incident to a receiver, then close it.

    It is sent from this process, so env: secrets come from this shell; under a context, the controller
    sends it. Exits with 1 if a receiver does not accept it.
    """
    from gridctl.control.hosted.notify import send_test

    change.check_writable()
    answers = send_test(change.console.home, receiver)
    change.show(listing(answers, TEST_RESULTS, ""))
    if any(answer["answer"] != "ok" for answer in answers):
        raise typer.Exit(Exit.ERROR)


@app.command()
@changes("add a silence")
def silence(
    change: Change,
    of: Annotated[
        list[str],
        typer.Argument(help="Match on LABEL=PATTERN, e.g. node='gpu[01-04]' or job='llm-*'. All must match."),
    ],
    until: Annotated[
        str,
        typer.Option(
            "--for",
            help="Set a duration (30m, 4h, 2d) or an end time. Example: 2026-12-24T18:00 (local time).",
        ),
    ],
) -> None:
    """Silence notifications of matching incidents.

    Notifications that still apply when the silence ends are sent then. Labels: incident, kind, severity,
    node, rack, job, owner, tenant.
    """
    change.check_writable()
    match, until_unix_s = notify.parse_matchers(of), notify.parse_end_unix_s(until)
    for warning in notify.unmatched(change.client, match):
        print_notice(warning)
    found = change.run(notify.SILENCE, format_matchers(match), match=match, until=until_unix_s)
    change.show(listing([found], SILENCES, ""))
    print_notice(
        f"{found.id}: notifications for {format_matchers(match)} are silenced"
        f" until {local_time(until_unix_s)}"
    )


@app.command()
@changes("end a silence", output=False)
def unsilence(
    change: Change,
    silence: Annotated[str, typer.Argument(help="Specify an ID from `gridctl notify status`.")],
) -> None:
    """End a silence early."""
    change.report(notify.UNSILENCE, silence)
