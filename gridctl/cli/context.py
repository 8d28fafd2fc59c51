"""State shared by all commands: the home, read-only mode and the controller client."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from gridagent.common import duration
from gridctl.cli.confirm import Consent
from gridctl.errors import Refused, UsageError
from gridctl.home import Home
from gridctl.model.cluster import hostlist
from gridctl.model.plans import Gate

if TYPE_CHECKING:
    from gridctl.client.api import Client

READ_ONLY = "GRIDCTL_READ_ONLY"

PreviewOnly = Annotated[bool, typer.Option("--dry-run", help="Show what would be done; change nothing.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation; requires --reason.")]
Reason = Annotated[str, typer.Option("--reason", "-r", help="Record this reason in the journal.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the calls that would be made; make none.")]


def seconds(text: str, bare_unit: str = "") -> float:
    """Parse a duration into seconds; a plain number is in `bare_unit`. Raises `typer.BadParameter`."""
    try:
        return float(duration.parse_s(text, bare_unit))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


def node_names(text: str) -> list[str]:
    """Expand a hostlist of the command line. Raises `UsageError`."""
    try:
        return hostlist.expand(text)
    except ValueError as error:
        raise UsageError(str(error)) from None


def time_option(text: str) -> Any:
    """Return an option that parses a duration into seconds."""
    return typer.Option(parser=seconds, metavar="TIME", help=text)


class Console:
    """One invocation of `gridctl`."""

    def __init__(self, home: Home, *, read_only: bool) -> None:
        self.home = home
        self.read_only_flag = read_only
        self._client: Client | None = None

    @classmethod
    def of(cls, context: typer.Context) -> "Console":
        """Return the console that the root command created."""
        found = context.find_object(cls)
        assert found is not None
        return found

    @property
    def controller(self) -> "Client":
        """The home's controller, started on demand. Raises `NoResponse` if it does not come up."""
        if self._client is None:
            from gridctl.control import ensure

            self._client = ensure(self.home)
        return self._client

    def close(self) -> None:
        """Close the connection; the controller keeps running."""
        if self._client is not None:
            self._client.close()

    @property
    def read_only(self) -> bool:
        """Whether the flag, environment or fleet.toml sets read-only. Raises `ConfigError` for a bad file."""
        return bool(self.read_only_reason())

    def require_writable(self, what: str) -> None:
        """Raise `Refused` in read-only mode."""
        if why := self.read_only_reason():
            raise Refused("read-only", f"cannot {what}: {why}")

    def require_local(self, what: str) -> None:
        """Raise `Refused` in the context of another machine's controller."""
        if remote := self.home.context:
            raise Refused(
                "host-only",
                f"cannot {what} in the context {remote.name}: run this on the controller's machine, or use"
                " `gridctl --context local` for a fleet of this one",
            )

    def read_only_reason(self) -> str:
        """Return why changes are forbidden, or "" if they are not. Raises `ConfigError` for a bad file."""
        from gridctl.config.files import load_fleet

        if self.read_only_flag:
            return f"read-only mode is set by --read-only or {READ_ONLY}"
        if remote := self.home.context:
            why = f"{remote.person} has the role viewer in the context {remote.name}"
            return why if remote.role == "viewer" else ""
        if self.home.fleet_file.exists() and load_fleet(self.home).fleet.read_only:
            return f"{self.home.fleet_file} sets read_only = true"
        return ""


def to_gate(confirmation: Consent, digest: str = "") -> Gate:
    """Convert a `Consent` to the `Gate` that the controller expects."""
    return Gate(
        digest=digest,
        who=confirmation.who,
        reason=confirmation.reason,
        typed=confirmation.typed,
        yes=confirmation.yes,
    )
