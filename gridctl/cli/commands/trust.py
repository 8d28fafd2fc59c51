"""`gridctl init`, `enroll`, `grant` and `revoke`: manage the fleet's certificates."""

import getpass
import os
import stat
import sys
import time
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.cli import complete
from gridctl.cli.confirm import who
from gridctl.cli.context import Console, seconds
from gridctl.cli.output import Format, emit, key_columns, print_notice
from gridctl.cli.page import Output, Page, local_time
from gridctl.cli.runner import Change, changes
from gridctl.client import routes
from gridctl.errors import GridctlError, UsageError
from gridctl.home import Home
from gridctl.model.cluster import hostlist
from gridctl.model.security.team import TrustChange, TrustRequest

ENROLLED = key_columns("node", "url", "token")


class Role(StrEnum):
    """What a person's certificate allows."""

    operator = "operator"
    viewer = "viewer"


PassphraseFile = Annotated[
    str,
    typer.Option(
        help="Read the passphrase from this file's first line. Use - for stdin. For systems without a"
        " keyring.",
        show_default=False,
    ),
]
ControllerUrl = Annotated[str, typer.Option(help="Join at this URL (default: the running controller's).")]


def local_who(home: Home) -> str:
    """Return the journal's name for a user who works on this home's files."""
    from gridctl.trust import people

    return people.local_name(home.trust, who())


def change_trust(console: Console, verb: str, request: TrustRequest) -> TrustChange:
    """Enrol, invite or revoke: through a context's controller, or in this home, which needs none."""
    if console.home.context:
        return console.controller.request(routes.CHANGE_TRUST, request, verb=verb)
    from gridctl.control.fleet.trust import admissions

    gate = replace(request.gate, who=local_who(console.home))
    return admissions.change(console.home, verb, replace(request, gate=gate))


@changes("create a fleet", confirmed=False, output=False)
def init(
    change: Change,
    fleet: Annotated[str, typer.Argument(help="Name the fleet; the name is in every certificate.")] = "fleet",
    renew_issuer: Annotated[
        bool, typer.Option("--renew-issuer", help="Replace the fleet's issuer before its 90 days expire.")
    ] = False,
    passphrase_file: PassphraseFile = "",
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Set where the controller will accept nodes and people.")
    ] = "",
) -> None:
    """Create a fleet: a private CA and your certificate.

    The root key is stored in the system keyring or, if no keyring service runs, in a passphrase-protected
    file.
    """
    from gridctl.control.fleet.trust import admissions

    change.console.require_local("create a fleet or renew its issuer")
    change.check_writable()
    home = change.console.home
    if listen:
        _check_listen(listen, renew_issuer=renew_issuer)
    get_passphrase = root_key_prompt(passphrase_file)
    with admissions.trust_errors():
        from gridctl.trust import Authority

        if renew_issuer:
            from gridctl.ha.shared import changing_files

            authority = Authority(home.trust)
            with changing_files(home):
                authority.renew_issuer(get_passphrase)
            admissions.record(
                home,
                "renew-issuer",
                authority.fleet,
                local_who(home),
                serials=authority.serials(),
            )
            print_notice(f"{home.trust}: issuer renewed")
            return
        made = Authority.init(home.trust, fleet, ask=get_passphrase, say=print_notice)
        admissions.record(home, "init", made.fleet, who(), serials=made.serials())
    admissions.create_fleet_file(home, made.fleet)
    print_notice(f"fleet {made.fleet}: {home.trust}, {home.fleet_file}")
    if listen:
        home.make_state()
        home.listen_file.write_text(listen, encoding="utf-8")
        print_notice("Next: `gridctl controller start`, then `gridctl enroll NODES`")
    else:
        print_notice("Next: `gridctl controller start --listen HOST:PORT`, then `gridctl enroll NODES`")


def _check_listen(listen: str, *, renew_issuer: bool) -> None:
    from gridctl.trust import NotUsable
    from gridctl.trust.applicants import listen_address

    if renew_issuer:
        raise UsageError("--listen is for a new fleet; use `gridctl controller start --listen HOST:PORT`")
    with suppress(NotUsable):
        if listen_address(listen) == listen:
            return
    raise UsageError(f"--listen {listen!a}: expected the HOST:PORT at which nodes reach this machine")


@changes("enrol a node", confirmed=False)
def enroll(
    change: Change,
    node: Annotated[
        str, typer.Argument(help="Name a node, or a hostlist such as 'gpu-[001-256]'.", show_default=False)
    ] = "",
    address: Annotated[
        str,
        typer.Option(
            help="Set the agent's HOST or HOST:PORT (default: NODE:7443). For a list: :PORT, or a pattern"
            " such as {node}-ib (default: each node finds its address)."
        ),
    ] = "",
    rack: Annotated[str, typer.Option(help="Set the rack (default: each node's leaf switch).")] = "",
    controller: ControllerUrl = "",
    output: Output = Format.table,
    slurm: Annotated[
        bool, typer.Option("--slurm", help="Take the nodes and their topology from Slurm.")
    ] = False,
    ttl: Annotated[str, typer.Option(metavar="TIME", help="Set the token's lifetime, up to 7d.")] = "1h",
) -> None:
    """Print one token for `gridagent join`, with which each of these nodes can join once.

    A single node is added to fleet.toml now; the nodes of a list are added as they join.
    """
    ttl_s = seconds(ttl)
    if not (node or slurm):
        raise UsageError("name a node or a hostlist such as 'gpu-[001-256]', or use --slurm")
    change.check_writable()
    request = TrustRequest(name=node, address=address, rack=rack, url=controller, slurm=slurm, ttl_s=ttl_s)
    made = change_trust(change.console, "enroll", request)
    if made.notice:
        print_notice(made.notice)
    found = {"node": made.nodes or node, "url": made.url, "token": made.token}
    if change.output is Format.table:
        emit(found["token"] + "\n")
    else:
        change.show(Page(data=found, columns=ENROLLED, items=[found]))
    where = plural(hostlist.count(made.nodes), "node") if made.nodes else node
    print_notice(
        f"On {where}: gridagent join TOKEN, then gridagent serve. The token is valid once"
        f"{' for each' if made.nodes else ''}, until {local_time(time.time() + ttl_s)}."
    )
    if made.token_name:
        print_notice(f"To withdraw it: `gridctl revoke {made.token_name}`.")


@changes("issue a certificate", output=False)
def grant(
    change: Change,
    name: Annotated[str, typer.Argument(help="Issue the certificate in this colleague's name.")],
    folder: Annotated[
        Path, typer.Argument(help="Create this directory, for the colleague to use as trust/.")
    ],
    role: Annotated[
        Role, typer.Option(help="Set the role: an operator can act, a viewer only read.")
    ] = Role.viewer,
    days: Annotated[
        float,
        typer.Option(
            parser=lambda text: seconds(str(text), "d") / 86400,
            metavar="TIME",
            help="Set the validity, from 7 to 90 days: 30 (days), 2w.",
        ),
    ] = 30.0,
) -> None:
    """Give a colleague a certificate and their own key.

    Transfer the directory securely, then delete it here. The colleague runs a controller of their own; to
    share yours, use `gridctl team invite`.
    """
    from gridctl.control.fleet.trust import admissions

    change.console.require_local("grant a folder (see `gridctl team invite`)")
    change.check_writable()
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise GridctlError(f"{folder} already exists; specify a new directory")
    gate = change.confirm(name)
    with admissions.trust_errors():
        from gridctl.trust import Authority, own_identity
        from gridctl.trust.authority import check_person

        check_person(name)
        authority = Authority(change.console.home.trust)
        own = own_identity(change.console.home.trust)
        if (own.role, own.name) == (role, name):
            raise GridctlError(
                f"{role}/{name} is your own identity, so revoking it would revoke yours too; use another name"
            )
        serial = authority.write_identity(folder, role.value, name, days=days)
        admissions.record(
            change.console.home,
            "grant",
            f"{role}/{name}",
            local_who(change.console.home),
            gate.reason,
            [serial],
        )
        end = local_time(own_identity(folder).not_after_unix_s)
    print_notice(
        f"{folder}: {role} {name}, valid until {end}. Install it as the colleague's ~/.config/gridctl/trust,"
        f" next to a copy of {change.console.home.fleet_file}, then delete it here."
        " For Prometheus, see docs/deploy/systemd.md."
        f" To revoke it: `gridctl revoke {role}/{name}`."
    )
    emit(f"{serial}\n")


@changes("revoke a certificate", output=False)
def revoke(
    change: Change,
    target: Annotated[
        str,
        typer.Argument(
            help="Specify a node, a person as ROLE/NAME, token/ID, or a serial.",
            autocompletion=complete.nodes,
        ),
    ],
    cause: Annotated[
        str, typer.Option(help="Set the RFC 5280 reason code, e.g. keyCompromise.")
    ] = "unspecified",
) -> None:
    """Revoke a node's or person's certificates and unused tokens."""
    gate = change.confirm(target)
    done = change_trust(change.console, "revoke", TrustRequest(name=target, cause=cause, gate=gate))
    if target.startswith("token/"):
        print_notice(f"{target} is withdrawn; the nodes that joined with it stay enrolled")
        return
    print_notice(f"{plural(len(done.serials), 'certificate')} newly revoked by {done.who}: {gate.reason}")
    emit("".join(f"{serial}\n" for serial in done.serials))


def root_key_prompt(passphrase_file: str) -> Callable[[str], str] | None:
    """Return what supplies the root key's passphrase; None if nothing can."""
    if passphrase_file:
        return passphrase_from_file(passphrase_file)
    return prompt_passphrase if sys.stdin.isatty() else None


def prompt_passphrase(prompt: str) -> str:
    """Ask for a passphrase without echo."""
    try:
        return getpass.getpass(prompt)
    except EOFError:
        raise GridctlError("end of input at the passphrase prompt; nothing was created") from None


def passphrase_from_file(path: str) -> Callable[[str], str]:
    """Return a prompt function that answers with the first line of a file that only its owner can read."""
    if path == "-" and sys.stdin.isatty():
        return prompt_passphrase  # does not echo
    if path == "-":
        line = sys.stdin.buffer.readline()
    else:
        with open(path, "rb") as file:
            if stat.S_ISREG(mode := os.fstat(file.fileno()).st_mode) and mode & 0o077:
                raise GridctlError(f"other users can read {path}: chmod 600 it and choose a new passphrase")
            line = file.readline()
    try:
        passphrase = line.decode().rstrip("\r\n")
    except UnicodeDecodeError:
        raise GridctlError(f"invalid passphrase: the first line of {path} is not UTF-8") from None
    if not passphrase:
        raise GridctlError(f"the first line of {path} is empty; it must contain the passphrase")
    if unseen := _unseen_in(passphrase):  # not removed: existing keys and backups depend on it
        print_notice(
            f"gridctl: warning: the passphrase in {path} has {unseen}, which is part of it;"
            " typed as it looks, it will not match"
        )
    return lambda prompt: passphrase


def _unseen_in(text: str) -> str:
    if text != text.strip():
        return "a space at its start or end"
    if not text.isprintable():
        return "an invisible character, such as a byte order mark or a no-break space"
    return "" if unicodedata.is_normalized("NFC", text) else "an accent that is stored apart from its letter"
