"""`gridctl keys`: rotate escrow keys, split them among people, and replace a stolen issuer key."""

import getpass
import sys
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.cli.commands.trust import PassphraseFile, local_who, root_key_prompt
from gridctl.cli.confirm import who
from gridctl.cli.context import Console, PreviewOnly, Reason, Yes
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.cli.runner import Change, changes
from gridctl.client import routes
from gridctl.errors import Refused, UsageError
from gridctl.model.cluster import hostlist
from gridctl.model.plans import Gate
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.security.keys import KeyRequest, KeyStatus

app = typer.Typer(
    no_args_is_help=True,
    help="Rotate escrow keys, or split them among people; replace the issuer.\n\n"
    "A tenant's escrow key decrypts its checkpoints and snapshots.",
)

Tenant = Annotated[str, typer.Argument(help="Specify the tenant; without tenants, `default`.")]
STATUSES = (
    *attribute_columns("tenant", "state", "key", "older"),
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
@changes("split a key", output=False)
def split(
    change: Change,
    tenant: Tenant,
    folder: Annotated[Path, typer.Argument(help="Create this folder, with a file for each holder.")],
    holders: Annotated[str, typer.Option(metavar="NAME,NAME", help="Name the 2 to 16 holders.")],
    threshold: Annotated[int, typer.Option(metavar="K", help="Set how many shares unlock the key.")] = 2,
) -> None:
    """Split a tenant's escrow key among people, or change its holders.

    The split takes effect once K holders have run `unlock`. From then on, a controller that starts or takes
    over restores nothing for this tenant until K of them have done so again.
    """
    from gridctl.trust import shares

    home, names = change.console.home, holders.replace(",", " ").split()
    change.check_writable()
    try:
        made, dealt = shares.deal(threshold, names)
    except Refused as error:
        raise UsageError(error.text) from None
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"{folder} already exists; specify a new folder")
    if any(folder.resolve().is_relative_to(root.resolve()) for root in (home.config, home.state)):
        raise UsageError(f"{folder} is inside the home, beside what the shares protect: choose another place")
    change.begin()
    print_notice(
        f"{made} will be needed after each start of the controller. Losing"
        f" {plural(len(names) - threshold + 1, 'share')} loses all checkpoints of {tenant}."
    )
    gate = change.confirm(tenant)
    # Nothing depends on a proposal, and a refusal leaves no shares lying about.
    request = KeyRequest(tenant=tenant, gate=gate, split=made)
    found = change.client.request(routes.KEY_SPLIT, request, verb="split")
    shares.write(folder, tenant, made, dealt)
    print_notice(f"Give each holder their file from {folder}, then delete it there.")
    _report(found)


@app.command()
@changes("unlock a key", confirmed=False, output=False)
def unlock(
    change: Change,
    tenant: Tenant,
    share: Annotated[
        list[str] | None,
        typer.Option(metavar="FILE", help="Read the share from this file (default: ask, or read stdin)."),
    ] = None,
) -> None:
    """Give the controller your share of a tenant's key.

    It waits an hour for the others, in memory. While the key is unlocked, this only checks the share.
    """
    change.check_writable()
    for words in [read_share(path) for path in share or ["-"]]:
        request = KeyRequest(tenant=tenant, gate=Gate(who=who()), share=words)
        found = change.client.request(routes.KEY_LOCK, request, verb="unlock")
        print_notice("the share is valid")
    _report(found)


@app.command()
@changes("lock a key", output=False)
def lock(change: Change, tenant: Tenant) -> None:
    """Make the controller forget a split key.

    Checkpoints and snapshots are still written, but none can be restored.
    """
    gate = change.confirm(tenant)
    _report(change.client.request(routes.KEY_LOCK, KeyRequest(tenant=tenant, gate=gate), verb="lock"))


@app.command()
@changes("merge a key", output=False)
def merge(
    change: Change,
    tenant: Tenant,
    shares_lost: Annotated[
        bool, typer.Option("--shares-lost", help="Leave locked keys as they are, and go on with a new one.")
    ] = False,
) -> None:
    """End a split: store the unlocked key whole in the home again."""
    request = KeyRequest(tenant=tenant, gate=change.confirm(tenant), shares_lost=shares_lost)
    found = change.client.request(routes.KEY_SPLIT, request, verb="merge")
    _report(found)
    if found.split:
        print_notice(
            "Switch each job to the new key: `gridctl checkpoint start JOB`, `gridctl snapshot JOB`."
        )


@app.command()
@changes("replace the issuer", output=False)
def replace_issuer(change: Change, passphrase_file: PassphraseFile = "") -> None:
    """Replace a stolen issuer key, and revoke every certificate.

    Needs the root key. Training goes on, unprotected until the nodes have joined again. Exits with 5 if a
    node could not be told.
    """
    from gridctl.config.files import load_fleet
    from gridctl.control.fleet.trust import stolen_issuer

    change.console.require_local("replace the issuer")
    change.check_writable()
    home, config = change.console.home, load_fleet(change.console.home)
    change.begin()
    print_notice(
        f"This locks out {plural(len(config.node), 'node')} and all colleagues until they join again."
    )
    gate = change.confirm(config.fleet.name)
    untold = stolen_issuer.replace(home, root_key_prompt(passphrase_file), local_who(home), gate.reason)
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


@app.command()
@changes("rotate a key", output=False)
def rotate(change: Change, tenant: Tenant) -> None:
    """Create a new escrow key for a tenant.

    Older keys still decrypt their checkpoints until you run `retire`.
    """
    request = CheckpointRequest(name=tenant, gate=change.confirm(tenant))
    for job in change.client.request(routes.CHECKPOINT_KEY, request, verb="rotate"):
        print_notice(
            f"to switch {job} to the new key, run `gridctl checkpoint start {job}`,"
            f" and `gridctl snapshot {job}` for snapshots"
        )
    print_notice("no backup has the new key yet: run `gridctl backup create`")


@app.command()
@changes("make changes to {}", dry_run=PreviewOnly, output=False)
def retire(
    change: Change,
    tenant: Tenant,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PreviewOnly = False,
    force: Annotated[
        bool,
        typer.Option("--force", help="Also give up pinned checkpoints, a job's last ones, and unseen ones."),
    ] = False,
) -> None:
    """Destroy all but the newest escrow key of a tenant.

    Checkpoints encrypted under the destroyed keys can never be read again.
    """
    request = CheckpointRequest(name=tenant, force=force)
    unreadable = change.client.request(routes.CHECKPOINT_KEY, request, verb="retire")
    page = listing(unreadable, [Column("permanently unreadable", str)], "no checkpoint uses an older key")
    if not change.dry_run:
        gate = change.confirm(tenant, page)
        change.client.request(routes.CHECKPOINT_KEY, replace(request, gate=gate), verb="retire")
        print_notice("earlier backups still hold the destroyed keys: create a new one, and delete those")
    change.show(page)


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
    print_notice(
        f"the key of tenant {found.tenant} is {found.state}" + (f"; {found.todo}" if found.todo else "")
    )
