"""Check the paths between nodes, and set up a node's queues and MPTCP."""

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire.fabric import RATE_MBIT_MAX, Setup, SetupRequest
from gridctl.actions.nodes import unknown_node
from gridctl.actions.verb import DISRUPTIVE, FLEET, REVERSIBLE, Param, Verb
from gridctl.client import routes
from gridctl.errors import Refused
from gridctl.model.cluster.fabric import LOAD, Fabric, FabricQuery, SetupOrder
from gridctl.model.plans import Gate

if TYPE_CHECKING:
    from gridctl.client.api import Client


def paths(client: "Client", query: FabricQuery) -> Fabric:
    """Return the newest results."""
    return client.request(routes.FABRIC_PATHS, query)


def check(client: "Client", query: FabricQuery) -> Fabric:
    """Probe now."""
    return client.request(routes.FABRIC_CHECK, query)


def preview(client: "Client", node: str, request: SetupRequest) -> Setup:
    """Return what the node would run."""
    return client.request(routes.FABRIC_PREVIEW, request, node)


def lines(setup: Setup) -> list[str]:
    """Return a set-up as a shell script."""
    remarks = [*setup.notes, *(f"left out: {text}" for text in setup.left_out)]
    return [*(f"# {text}" for text in remarks), *(setup.commands or ["# nothing to run"])]


def nothing_to_do(node: str, shown: Setup) -> str:
    """Explain a set-up without commands. Raises `Refused` if that is because none is possible."""
    if shown.left_out:
        raise Refused("not-possible", f"{node}: {'; '.join(shown.left_out)}")
    return f"{node}: nothing to change"


def change(client: "Client", node: str, request: SetupRequest, shown: Setup, gate: Gate) -> str:
    """Run exactly the commands that were shown."""
    order = SetupOrder(request=replace(request, shown=shown.commands), gate=gate)
    done = client.request(routes.FABRIC_CHANGE, order, node, "undo" if request.undo else "setup")
    lasts = "" if request.undo else f"; they hold until a reboot or `gridctl fabric undo {node}`"
    return f"{node}: ran {plural(len(done.commands), 'command')}{lasts}"


def _rate_mbit(text: str) -> int:
    if not (text.isdecimal() and 1 <= int(text) <= RATE_MBIT_MAX):
        raise ValueError(f"expected a whole number from 1 to {RATE_MBIT_MAX}")
    return int(text)


def _summary(_: str, found: Fabric) -> str:
    return "\n".join(f"{label}: {text}" for label, text in found.facts()) or "no paths"


def _setup_verb(name: str, key: str, text: str, command: str, *params: Param) -> Verb[str]:
    def call(client: "Client", node: str, gate: Gate, **values: Any) -> str:
        shown = preview(client, node, request := SetupRequest(name == "undo", **values))
        return change(client, node, request, shown, gate) if shown.commands else nothing_to_do(node, shown)

    def show(client: "Client", node: str, _: Gate, **values: Any) -> list[str]:
        return lines(preview(client, node, SetupRequest(name == "undo", **values)))

    return Verb(
        name,
        key,
        "network",
        text,
        DISRUPTIVE,
        command,
        call,
        lambda _, said: said,
        unknown_node,
        params,
        show,
    )


_ONLY = Param("only", "only: queues or mptcp", "--only", choices=("queues", "mptcp"), required=False)
_RATE = Param("rate_mbit", "link rate in Mbit/s", "--rate-mbit", required=False, parse=_rate_mbit)
VERBS: tuple[Verb[Any], ...] = (
    Verb(
        "probe",
        "p",
        "network",
        "probe: measure its paths",
        REVERSIBLE,
        "fabric check {name}",
        lambda client, name, _: check(client, FabricQuery(nodes=name)),
        _summary,
        unknown_node,
        reason_label="",
        together=True,
    ),
    Verb(
        "bandwidth",
        "b",
        "network",
        "bandwidth: load its paths briefly, even if it trains",
        DISRUPTIVE,
        "fabric check {name} --load",
        lambda client, name, gate: check(client, FabricQuery(nodes=name, load=gate)),
        _summary,
        unknown_node,
        together=True,
        confirms=lambda *_: LOAD,
    ),
    _setup_verb("setup", "s", "set up: give it lanes and MPTCP", "fabric setup {name} --apply", _ONLY, _RATE),
    _setup_verb("undo", "u", "undo: take its set-up back", "fabric undo {name}", _ONLY),
    Verb(
        "survey",
        "W",
        FLEET,
        "probe all: measure the paths of all nodes",
        REVERSIBLE,
        "fabric check",
        lambda client, *_: check(client, FabricQuery()),
        _summary,
        reason_label="",
        views=("fabric", "paths"),
    ),
)
