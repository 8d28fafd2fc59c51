"""Choose a plan's transport by policy, free device memory and measured bandwidth. Pure."""

from collections.abc import Sequence

from msgspec.structs import replace

from gridagent.wire import BACKEND_MEMORY_BYTES, SessionReport
from gridctl.errors import Refused
from gridctl.model.display import units
from gridctl.model.policy import Policy
from gridctl.model.recovery.transfers import Transfer
from gridctl.runbook.swap.prediction import Predictor
from gridctl.runbook.swap.selection import Selection

#: Assumed for connecting a new communicator, which a stalled job waits for.
_CONNECT_S = 2.0


def choose_transport(
    selection: Selection, reports: Sequence[SessionReport], policy: Policy, predictor: Predictor
) -> Transfer:
    """Return the transport for the ranks of `reports`. Raises `Refused` if the requested one is ruled out."""

    def option(transport: str) -> Transfer:
        bytes_per_s, runs = predictor.bandwidth(transport)
        return Transfer(
            transport=transport,
            backend=predictor.backend,
            bytes_per_s=bytes_per_s,
            measured_runs=runs,
            probed=bool(predictor.probed_bytes_per_s(transport)),
        )

    requested, obstacle = selection.request.transport, _obstacle(reports, policy)
    if selection.leaves_domain:
        obstacle = "state goes to another tenant's node only encrypted"
    if requested == "backend" and obstacle:
        raise Refused(
            "not-possible", f"cannot use --transport backend: {obstacle}. Omit it to use encrypted TCP"
        )
    if requested:
        return replace(option(requested), why="as requested")
    tcp, backend = option("tcp"), option("backend")
    if not policy.allow_unencrypted_transport:
        return replace(tcp, why="the default; the optional allow_unencrypted_transport may be faster")
    if obstacle:
        return replace(tcp, why=obstacle)
    saved_s = predictor.state_bytes * (1 / tcp.bytes_per_s - 1 / backend.bytes_per_s)
    if selection.standing and saved_s < _CONNECT_S:
        return replace(tcp, why="connecting the job's backend would keep the job stalled for longer")
    if not backend.measured_runs:  # an assumption must not keep it from ever being measured
        return replace(backend, why="the policy allows it, and this run will measure it")
    if saved_s <= 0:
        return replace(tcp, why=f"the job's backend is no faster ({backend.bandwidth})")
    return replace(backend, why=f"faster than encrypted TCP ({tcp.bandwidth})")


def _obstacle(reports: Sequence[SessionReport], policy: Policy) -> str:
    """Return what rules the job's backend out, or ""."""
    if not policy.allow_unencrypted_transport:
        return "the job's backend needs allow_unencrypted_transport = true in policy.toml"
    if policy.attestation_mode == "require":
        return "the policy requires attestation, so state travels only under the attested key"
    for report in reports:
        if not report.backend:
            return f"the gridagent or the backend of rank {report.rank} cannot send state point to point"
        if report.device_free_bytes is not None and report.device_free_bytes < BACKEND_MEMORY_BYTES:
            return (
                f"rank {report.rank} has {units.size(report.device_free_bytes)} of free device memory,"
                f" and the job's backend needs {units.size(BACKEND_MEMORY_BYTES)}"
            )
    return ""
