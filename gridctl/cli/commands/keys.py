"""`gridctl keys`: split escrow keys among people, and replace a stolen issuer key."""

import getpass
import sys
from pathlib import Path
from typing import Annotated

import typer

from gridagent.common.plural import plural
from gridctl.cli.commands.trust import PassphraseFile, local_who, root_key_prompt
from gridctl.cli.confirm import check_can_confirm, consent, who
from gridctl.cli.context import Console, Reason, Yes, to_gate
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, print_notice
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.client import routes
from gridctl.errors import Refused, UsageError
from gridctl.model.cluster import hostlist
from gridctl.model.plans import Gate
from gridctl.model.security.keys import KeyRequest, KeyStatus

app = typer.Typer(
    no_args_is_help=True,
    help="Split escrow keys among people; replace the issuer.\n\n"
    "A tenant's escrow key decrypts its checkpoints and snapshots.",
)

Tenant = Annotated[str, typer.Argument(help="Specify the tenant; without tenants, `default`.")]
STATUSES = (
    Column("tenant", lambda s: s.tenant),
    Column("state", lambda s: s.state),
    Column("key", lambda s: s.key),
    Column("older", lambda s: s.older),
    Column("split", lambda s: s.split, wraps=True),
    Column("todo", lambda s: s.todo, wraps=True),
)


@app.command()
def status(
    context: typer.Context, where: Annotated[str, where_option(STATUSES)] = "", output: Output = Format.table
) -> None:
    """Show each tenant's escrow key, and whose shares it waits for."""
    found = Console.of(context).controller.request(routes.KEYS)
    present(listing(found, STATUSES, "no escrow keys: a job's first checkpoint makes one", where), output)


@app.command()
def split(
    context: typer.Context,
    tenant: Tenant,
    folder: Annotated[Path, typer.Argument(help="Create this folder, with a file for each holder.")],
    holders: Annotated[str, typer.Option(metavar="NAME,NAME", help="Name the 2 to 16 holders.")],
    threshold: Annotated[int, typer.Option(metavar="K", help="Set how many shares unlock the key.")] = 2,
    yes: Yes = False,
    reason: Reason = "",
) -> None:
    """Split a tenant's escrow key among people, or change its holders.

    The split takes effect once K holders have run `unlock`. From then on, a controller that starts or takes
    over restores nothing for this tenant until K of them have done so again.
    """
    from gridctl.trust import shares

    console, names = Console.of(context), holders.replace(",", " ").split()
    console.require_writable("split a key")
    try:
        made, dealt = shares.deal(threshold, names)
    except Refused as error:
        raise UsageError(error.text) from None
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"{folder} already exists; specify a new folder")
    if any(
        folder.resolve().is_relative_to(root.resolve()) for root in (console.home.config, console.home.state)
    ):
        raise UsageError(f"{folder} is inside the home, beside what the shares protect: choose another place")
    check_can_confirm(yes=yes, reason=reason)
    print_notice(
        f"{made} will be needed after each start of the controller. Losing"
        f" {plural(len(names) - threshold + 1, 'share')} loses all checkpoints of {tenant}."
    )
    gate = to_gate(consent(tenant, yes=yes, reason=reason))
    # Nothing depends on a proposal, and a refusal leaves no shares lying about.
    found = console.controller.request(
        routes.KEY_SPLIT, KeyRequest(tenant=tenant, gate=gate, split=made), verb="split"
    )
    shares.write(folder, tenant, made, dealt)
    print_notice(f"Give each holder their file from {folder}, then delete it there.")
    _report(found)


@app.command()
def unlock(
    context: typer.Context,
    tenant: Tenant,
    share: Annotated[
        list[str] | None,
        typer.Option(metavar="FILE", help="Read the share from this file (default: ask, or read stdin)."),
    ] = None,
) -> None:
    """Give the controller your share of a tenant's key.

    It waits an hour for the others, in memory. While the key is unlocked, this only checks the share.
    """
    console = Console.of(context)
    console.require_writable("unlock a key")
    for words in [read_share(path) for path in share or ["-"]]:
        request = KeyRequest(tenant=tenant, gate=Gate(who=who()), share=words)
        found = console.controller.request(routes.KEY_LOCK, request, verb="unlock")
        print_notice("the share is valid")
    _report(found)


@app.command()
def lock(context: typer.Context, tenant: Tenant, yes: Yes = False, reason: Reason = "") -> None:
    """Make the controller forget a split key.

    Checkpoints and snapshots are still written, but none can be restored.
    """
    console = Console.of(context)
    console.require_writable("lock a key")
    gate = to_gate(consent(tenant, yes=yes, reason=reason))
    _report(console.controller.request(routes.KEY_LOCK, KeyRequest(tenant=tenant, gate=gate), verb="lock"))


@app.command()
def merge(
    context: typer.Context,
    tenant: Tenant,
    shares_lost: Annotated[
        bool, typer.Option("--shares-lost", help="Leave locked keys as they are, and go on with a new one.")
    ] = False,
    yes: Yes = False,
    reason: Reason = "",
) -> None:
    """End a split: store the unlocked key whole in the home again."""
    console = Console.of(context)
    console.require_writable("merge a key")
    gate = to_gate(consent(tenant, yes=yes, reason=reason))
    found = console.controller.request(
        routes.KEY_SPLIT, KeyRequest(tenant=tenant, gate=gate, shares_lost=shares_lost), verb="merge"
    )
    _report(found)
    if found.split:
        print_notice(
            "Switch each job to the new key: `gridctl checkpoint start JOB`, `gridctl replicate JOB`."
        )


@app.command()
def replace_issuer(
    context: typer.Context, passphrase_file: PassphraseFile = "", yes: Yes = False, reason: Reason = ""
) -> None:
    """Replace a stolen issuer key, and revoke every certificate.

    Needs the root key. Training goes on, unprotected until the nodes have joined again. Exits with 5 if a
    node could not be told.
    """
    from gridctl.config.files import load_fleet
    from gridctl.control.fleet.trust import stolen_issuer

    console = Console.of(context)
    console.require_local("replace the issuer")
    console.require_writable("replace the issuer")
    home, config = console.home, load_fleet(console.home)
    check_can_confirm(yes=yes, reason=reason)
    print_notice(
        f"This locks out {plural(len(config.node), 'node')} and all colleagues until they join again."
    )
    confirmation = consent(config.fleet.name, yes=yes, reason=reason)
    untold = stolen_issuer.replace(
        home, root_key_prompt(passphrase_file), local_who(home), confirmation.reason
    )
    print_notice("The issuer is replaced; all earlier certificates and tokens are void. Next:")
    if nodes := hostlist.compress(node.name for node in config.node):
        print_notice(
            f"  `gridctl enroll '{nodes}'`; on each node, gridagent join TOKEN, and restart its agent"
        )
    print_notice("  `gridctl team invite` for each colleague, and `gridctl backup create`")
    if untold:
        first = min(untold)
        print_notice(
            f"STILL TRUSTING the stolen key until they join: {hostlist.compress(untold)}"
            f" ({first}: {untold[first]})"
        )
        raise typer.Exit(Exit.UNKNOWN)


def read_share(path: str) -> str:
    """Return the share in a file; for "-", on stdin or typed without echo. Raises `UsageError`, `OSError`."""
    from gridctl.trust import shares

    try:
        if len(path.split()) > shares.WORDS // 2:
            raise UsageError("--share takes a file, not the words: others can read a command line")
        if path != "-":
            with open(path, "rb") as file:
                return shares.parse(file.read(shares.FILE_BYTES_MAX), path)
        if not sys.stdin.isatty():
            return shares.parse(sys.stdin.buffer.read(shares.FILE_BYTES_MAX), "the share on stdin")
        return shares.parse(getpass.getpass(f"The share's {shares.WORDS} words, on one line: "))
    except EOFError:
        raise UsageError("end of input at the prompt for a share") from None
    except Refused as error:
        raise UsageError(error.text) from None


def _report(found: KeyStatus) -> None:
    print_notice(f"the key of tenant {found.tenant} is {found.state}" + f"; {found.todo}" * bool(found.todo))
