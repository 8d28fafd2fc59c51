"""Handlers of the routes of `gridctl attest`. Only an admin changes what counts as attested."""

import tomllib

import msgspec

from gridctl.client import routes
from gridctl.common.decoding import decode
from gridctl.control.api.call import Call, Handlers, select_nodes
from gridctl.control.fleet.state import FleetState
from gridctl.errors import ConfigError, Refused
from gridctl.model.cluster.name_patterns import split
from gridctl.model.plans import Gate
from gridctl.model.records import FORGOTTEN, Audit
from gridctl.model.security.attestation import (
    BASELINE,
    Attestation,
    Attestations,
    Baseline,
    BaselineApproval,
    Selection,
)
from gridctl.runbook.engine.gates import check_confirmed
from gridctl.trust import write_file
from gridctl.trust.tpm.verifier import baseline

handlers = Handlers()


@handlers.add(routes.ATTESTATIONS)
async def _status(call: Call[Selection]) -> Attestations:
    fleet = call.fleet
    names = select_nodes(fleet, (await call.body()).nodes)
    verdicts = [fleet.attestor.verdict(fleet.nodes[name]) for name in names]
    return Attestations(mode=fleet.policy.attestation_mode, nodes=verdicts)


@handlers.add(routes.ATTEST)
async def _verify(call: Call[Selection]) -> Attestations:
    verdicts = await _quote(call.fleet, await call.body())
    return Attestations(mode=call.fleet.policy.attestation_mode, nodes=verdicts)


@handlers.add(routes.MEASURE_BASELINE)
async def _baseline(call: Call[Selection]) -> Baseline:
    selection = await call.body()
    verdicts, named = await _quote(call.fleet, selection), bool(split(selection.nodes))
    return baseline(verdicts, call.fleet.policy.attestation, named=named)


@handlers.add(routes.SAVE_BASELINE)
async def _save(call: Call[BaselineApproval]) -> str:
    fleet, approval = call.fleet, await call.body()
    _check_may_change(fleet, BASELINE, approval.gate)
    path = fleet.home.policy_file.resolve()
    text = "; ".join(f"{reference.name} for {reference.nodes}" for reference in approval.references)
    try:
        before, mode = (path.read_bytes(), path.stat().st_mode & 0o777) if path.exists() else (b"", 0o644)
        after = decode(before) + "".join(f"\n{reference.as_toml()}" for reference in approval.references)
        tomllib.loads(after)  # an inline table cannot be added to
        write_file(path, after.encode(), mode)
    except (OSError, ValueError) as error:
        advice = "add what `gridctl attest baseline` prints by hand"
        raise ConfigError(f"cannot add to {path} ({error}): {advice}") from error
    try:
        references = msgspec.to_builtins(approval.references, str_keys=True)
        _audit(fleet, BASELINE, approval.gate, text, references=references)
    except Refused:
        write_file(path, before, mode)
        raise
    fleet.refresh()
    return f"added to policy.toml: {text}"


@handlers.add(routes.FORGET_TPM)
async def _forget(call: Call[Gate]) -> str:
    name, gate = call.name, await call.body()
    _check_may_change(call.fleet, name, gate)
    if (binding := call.fleet.state.attestations.bindings.get(name)) is None:
        raise Refused("unknown-node", f"no TPM is bound to {name[:60]!a}: see `gridctl attest status`")
    _audit(call.fleet, FORGOTTEN, gate, f"endorsement key {binding.endorsement_key}", node=name)
    call.fleet.attestor.show(name)
    return f"forgot the TPM of {name}; its next attestation binds the one that it has then"


def _check_may_change(fleet: FleetState, name: str, gate: Gate) -> None:
    fleet.refresh()
    fleet.checks.may_act()
    fleet.checks.config_and_journal()
    check_confirmed(name, gate)


def _audit(fleet: FleetState, what: str, gate: Gate, value: str, **more: object) -> None:
    fleet.state.write(Audit(what=what, who=gate.who, reason=gate.reason, value=value, rest=more))


async def _quote(fleet: FleetState, selection: Selection) -> list[Attestation]:
    names = select_nodes(fleet, selection.nodes)
    fleet.checks.config_and_journal()  # a verdict by the previous policy would mislead
    await fleet.poll.poll_now({name for name in names if not fleet.nodes[name].reachable})
    return await fleet.attestor.attest_all(names)
