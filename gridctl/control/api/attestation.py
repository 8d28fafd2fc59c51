"""The routes of `gridctl attest`."""

import tomllib

import msgspec
from aiohttp import web

from gridctl.control.api.routes import Route, any_segment, json_response, read_body
from gridctl.control.api.selection import select_nodes
from gridctl.control.fleet.state import FleetState
from gridctl.errors import ConfigError, Refused
from gridctl.journal.attestations import FORGOTTEN
from gridctl.model.cluster.name_patterns import split
from gridctl.model.plans import Gate
from gridctl.model.security.attestation import (
    BASELINE,
    Attestation,
    Attestations,
    BaselineApproval,
    Selection,
)
from gridctl.model.security.team import ADMIN, OPERATOR, VIEWER
from gridctl.runbook.engine.gates import check_confirmed
from gridctl.trust import write_file
from gridctl.trust.tpm.baseline import baseline


class AttestationRoutes:
    """Only an admin changes what counts as attested."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/v1/attest/status", VIEWER, self._status),
            Route("POST", "/v1/attest/verify", OPERATOR, self._verify),
            Route("POST", "/v1/attest/baseline", OPERATOR, self._baseline),
            Route("POST", "/v1/attest/save", ADMIN, self._save),
            Route("POST", f"/v1/attest/{any_segment('name')}/forget", ADMIN, self._forget),
        ]

    async def _status(self, request: web.Request) -> web.StreamResponse:
        fleet, names = self._fleet, select_nodes(self._fleet, (await read_body(request, Selection)).nodes)
        verdicts = [fleet.attestor.verdict(fleet.nodes[name]) for name in names]
        return json_response(Attestations(mode=fleet.policy.attestation_mode, nodes=verdicts))

    async def _verify(self, request: web.Request) -> web.StreamResponse:
        verdicts = await self._quote(await read_body(request, Selection))
        return json_response(Attestations(mode=self._fleet.policy.attestation_mode, nodes=verdicts))

    async def _baseline(self, request: web.Request) -> web.StreamResponse:
        selection = await read_body(request, Selection)
        verdicts, named = await self._quote(selection), bool(split(selection.nodes))
        return json_response(baseline(verdicts, self._fleet.policy.attestation, named=named))

    async def _save(self, request: web.Request) -> web.StreamResponse:
        fleet, approval = self._fleet, await read_body(request, BaselineApproval)
        self._check_may_change(BASELINE, approval.gate)
        path = fleet.home.policy_file.resolve()
        text = "; ".join(f"{reference.name} for {reference.nodes}" for reference in approval.references)
        try:
            before, mode = (path.read_bytes(), path.stat().st_mode & 0o777) if path.exists() else (b"", 0o644)
            after = before + "".join(f"\n{reference.as_toml()}" for reference in approval.references).encode()
            tomllib.loads(after.decode("utf-8-sig"))  # an inline table cannot be added to
            write_file(path, after, mode)
        except (OSError, ValueError) as error:
            advice = "add what `gridctl attest baseline` prints by hand"
            raise ConfigError(f"cannot add to {path} ({error}): {advice}") from None
        try:
            self._audit(
                BASELINE,
                approval.gate,
                text,
                references=msgspec.to_builtins(approval.references, str_keys=True),
            )
        except Refused:
            write_file(path, before, mode)
            raise
        fleet.refresh()
        return json_response(f"added to policy.toml: {text}")

    async def _forget(self, request: web.Request) -> web.StreamResponse:
        name, gate = request.match_info["name"], await read_body(request, Gate)
        self._check_may_change(name, gate)
        if (binding := self._fleet.state.attestations.bindings.get(name)) is None:
            raise Refused("unknown-node", f"no TPM is bound to {name[:60]!a}: see `gridctl attest status`")
        self._audit(FORGOTTEN, gate, f"endorsement key {binding.endorsement_key}", node=name)
        self._fleet.attestor.show(name)
        return json_response(f"forgot the TPM of {name}; its next attestation binds the one that it has then")

    def _check_may_change(self, name: str, gate: Gate) -> None:
        self._fleet.refresh()
        self._fleet.check_may_act()
        self._fleet.check_config_and_journal()
        check_confirmed(name, gate)

    def _audit(self, what: str, gate: Gate, value: str, **more: object) -> None:
        self._fleet.state.append(
            "audit", {"what": what, "who": gate.who, "reason": gate.reason, "value": value, **more}
        )

    async def _quote(self, selection: Selection) -> list[Attestation]:
        fleet, names = self._fleet, select_nodes(self._fleet, selection.nodes)
        fleet.check_config_and_journal()  # a verdict by the previous policy would mislead
        await fleet.poll_now({name for name in names if not fleet.nodes[name].reachable})
        return await fleet.attestor.attest_all(names)
