"""Decide which nodes are attested: bind their TPMs, take quotes, and drop verdicts that are out of date."""

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from gridagent.wire.attestation import Activated, Credential, Quote, QuoteRequest, TpmIdentity, TpmRequest
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.guarded_agents import GuardedAgents
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.role import Role
from gridctl.errors import GridctlError
from gridctl.journal.state import JournalState
from gridctl.journal.trust import verdict_record
from gridctl.model.fleet import Node
from gridctl.model.policy import Policy
from gridctl.model.records import BOUND, CHANGED, AttestationAudit
from gridctl.model.security.attestation import Attestation, Binding
from gridctl.ports.agents import AgentRefused, AgentUnreachable
from gridctl.trust.tpm.certificate import Certificate
from gridctl.trust.tpm.credential import make_credential
from gridctl.trust.tpm.endorsement import certified_key, fingerprint, load_authorities
from gridctl.trust.tpm.structures import AttestationKey, NotAttested
from gridctl.trust.tpm.verifier import pcrs_to_quote, verify

#: Deriving an RSA endorsement key can take a chip a minute.
BIND_S = 120.0
#: Between routine quotes of a node that failed.
RETRY_S = 30.0
#: How long a verdict outlives `interval_s`, while the next quote waits for its turn.
GRACE_S = 300.0
AT_ONCE = 64


class _Kept(NamedTuple):
    verdict: Attestation
    asked_s: float
    basis: tuple[object, ...]  #: the verdict holds only while this is unchanged


class Attestor:
    """The only source of "attested". `folder` is that of policy.toml."""

    def __init__(
        self,
        agents: GuardedAgents,
        poll: Poll,
        state: JournalState,
        role: Role,
        policy: Callable[[], Policy],
        folder: Path,
    ) -> None:
        self._agents, self._poll, self._state, self._role = agents, poll, state, role
        self._policy, self._folder = policy, folder
        self._bindings = state.attestations.bindings
        self._rules = policy().attestation
        self._authorities: list[Certificate] = []
        self._ca_problem = ""
        self._edition = 0  #: counts changes of the rules and the CAs
        self._kept: dict[str, _Kept] = {}
        self._binding: dict[str, asyncio.Task[GridctlError | None]] = {}
        self._routine: dict[str, asyncio.Task[Attestation]] = {}
        poll.judge = self._judged

    async def attest(self, name: str, bound: bytes = b"", since: Attestation | None = None) -> Attestation:
        """Judge a fresh quote over a new nonce and `bound`, within the policy's `timeout_s`.

        With `since`, the node must not have rebooted since that verdict. Any failure is a verdict.
        """
        self._reload()
        return await self._attest(name, bound, since)

    async def attest_all(self, names: Iterable[str]) -> list[Attestation]:
        """Judge a fresh quote of each node."""
        self._reload()
        slots = asyncio.Semaphore(AT_ONCE)

        async def one(name: str) -> Attestation:
            async with slots:
                return await self._attest(name)

        return await asyncio.gather(*map(one, names))

    async def ensure(self, names: Iterable[str]) -> None:
        """Attest those of the nodes that answer and have no current verdict, unless attestation is off."""
        if self._policy().attestation_mode != "off":
            self._reload()
            nodes = filter(None, map(self._poll.nodes.get, names))
            await self.attest_all([node.name for node in nodes if node.reachable and not self._current(node)])

    def verdict(self, node: Node) -> Attestation:
        """Return the node's current verdict, without taking a quote."""
        if not node.reachable:
            return Attestation(node=node.name, cause="unreachable", text="its agent does not answer")
        kept = self._current(node)
        return kept.verdict if kept else Attestation(node=node.name, text="it has given no current quote")

    def show(self, name: str) -> None:
        """Bring the attestation in a node's status up to date."""
        if node := self._poll.nodes.get(name):
            self._poll.nodes[name] = self._judged(node)

    def refresh(self) -> None:
        """Drop the verdicts that a changed policy or CA outdates."""
        if self._kept or self._policy().attestation_mode != "off":
            self._reload()

    async def tick(self) -> None:
        """Start the routine quotes that are due, those that have waited longest first."""
        for name in [name for name, task in self._routine.items() if task.done()]:
            self._routine.pop(name).result()
        if self._policy().attestation_mode == "off":
            return
        self._reload()
        nodes = [
            node for node in self._poll.nodes.values() if node.reachable and node.name not in self._routine
        ]
        for due_s, name in sorted((self._due_s(node), node.name) for node in nodes)[:AT_ONCE]:
            if due_s <= self._state.clock.monotonic_s():
                self._routine[name] = asyncio.create_task(self._attest(name))

    async def close(self) -> None:
        await cancel_all(*self._routine.values(), *self._binding.values())

    def _due_s(self, node: Node) -> float:
        if (kept := self._current(node)) is None:
            return 0.0
        interval_s = self._rules.interval_s
        return kept.asked_s + (interval_s if kept.verdict.attested else min(interval_s, RETRY_S))

    def _reload(self) -> None:
        before, self._rules = (self._rules, self._authorities), self._policy().attestation
        try:
            self._authorities, self._ca_problem = (
                load_authorities(self._rules.endorsement_ca, self._folder),
                "",
            )
        except NotAttested as error:
            self._authorities, self._ca_problem = [], str(error)
        if before != (self._rules, self._authorities):
            self._edition += 1
            self._poll.nodes.update({name: self._judged(node) for name, node in self._poll.nodes.items()})

    def _basis(self, node: Node) -> tuple[object, ...]:
        boot = node.status and (node.status.boot_id, node.status.driver)
        return self._edition, node.url, boot, self._bindings.get(node.name)

    def _current(self, node: Node) -> _Kept | None:
        kept = self._kept.get(node.name)
        is_recent = kept and self._state.clock.monotonic_s() - kept.asked_s < self._rules.interval_s + GRACE_S
        return kept if kept and is_recent and kept.basis == self._basis(node) else None

    def _judged(self, node: Node) -> Node:
        """Put the verdict in place of whatever the agent says about itself."""
        verdict = self.verdict(node)
        problem = "" if verdict.attested or not verdict.t_unix_s else verdict.text
        if node.status is None or (node.status.attestation, node.attestation_problem) == (
            verdict.state,
            problem,
        ):
            return node
        return replace(
            node, status=replace(node.status, attestation=verdict.state), attestation_problem=problem
        )

    async def _attest(self, name: str, bound: bytes = b"", since: Attestation | None = None) -> Attestation:
        asked_s, asked_unix_s, timeout_s = (
            self._state.clock.monotonic_s(),
            self._state.clock.unix_s(),
            self._rules.timeout_s,
        )
        if (node := self._poll.nodes.get(name)) is None:
            return Attestation(node=name, cause="unreachable", text="it is not in fleet.toml")
        basis = self._basis(node)
        try:
            async with asyncio.timeout(timeout_s):
                await self._ensure_bound(node)
                basis, pcrs = self._basis(node), pcrs_to_quote(name, self._rules)
                request = QuoteRequest(
                    timeout_s=timeout_s, nonce=secrets.token_bytes(32), pcrs=pcrs, bound=bound
                )
                quote = await self._agents.tpm(node.url, "quote", request, Quote)
            self._check_certificate(name)
            verdict = verify(name, request, quote, self._bindings, self._rules, since)
        except (TimeoutError, GridctlError) as error:
            cause, text = _cause(error, timeout_s)
            verdict = Attestation(node=name, cause=cause, text=text[:1000])
        verdict = replace(verdict, t_unix_s=asked_unix_s)
        # A reboot or an outage says nothing about the node as it is afterwards: it is asked again at once.
        self._keep(_Kept(verdict, asked_s, () if verdict.cause in ("rebooted", "unreachable") else basis))
        return verdict

    def _keep(self, kept: _Kept) -> None:
        verdict, name = kept.verdict, kept.verdict.node
        if name in self._kept and self._kept[name].asked_s > kept.asked_s and not verdict.changed_pcrs:
            return  # overtaken by a later quote
        self._kept[name] = kept
        self.show(name)
        gist = [verdict.cause, verdict.reference, verdict.changed_pcrs]
        if self._state.attestations.verdicts.get(name) != gist:
            # The next quote tries again.
            with skip_if_refused(f"journaling the attestation of {name}", repeats=True):
                self._role.check_leads()
                self._state.write(replace(verdict_record(CHANGED, verdict), reference=verdict.reference))

    def _check_certificate(self, name: str) -> None:
        """Check the chain for every quote, so that removing a CA takes effect."""
        if self._ca_problem:
            raise NotAttested("no-ca", self._ca_problem)
        if binding := self._bindings.get(name):
            certified_key(binding.certificate, binding.intermediates, self._authorities, time.time())

    async def _ensure_bound(self, node: Node) -> None:
        if self._ca_problem:
            raise NotAttested("no-ca", self._ca_problem)
        if node.name in self._bindings:
            return
        if (task := self._binding.get(node.name)) is None or task.done():
            task = self._binding[node.name] = asyncio.create_task(self._bind(node))
        if error := await asyncio.shield(task):  # it may take longer than one caller waits
            raise error

    async def _bind(self, node: Node) -> GridctlError | None:
        try:
            self._role.check_leads()
            binding = await prove_binding(self._agents, node, self._authorities)
            key = binding.endorsement_key
            for other in self._bindings.values():
                if other.endorsement_key == key or other.attestation_key == binding.attestation_key:
                    advice = f"if the machine was renamed, run `gridctl attest forget {other.node}`"
                    return NotAttested(
                        "wrong-tpm", f"its TPM is bound to another node, {other.node}; {advice}"
                    )
            audit = AttestationAudit(what=BOUND, node=node.name, binding=msgspec.to_builtins(binding))
            self._state.write(replace(audit, text=f"endorsement key {key}"))
        except GridctlError as error:
            return error
        return None


def _cause(error: Exception, timeout_s: float) -> tuple[str, str]:
    match error:
        case NotAttested():
            return error.cause, str(error)
        case TimeoutError() | AgentRefused(code="busy"):
            return "timeout", f"its TPM did not answer within {timeout_s:g} s"
        case AgentRefused(code="version-skew"):
            return "malformed", str(error)
        case AgentRefused():
            return "no-tpm", str(error)
        case AgentUnreachable():
            return "unreachable", str(error)
    return "unbound", f"its TPM cannot be bound: {error}"


async def prove_binding(agents: GuardedAgents, node: Node, authorities: list[Certificate]) -> Binding:
    """Try each of the TPM's endorsement certificates. Raises `NotAttested` or `AgentError`."""
    identity = await agents.tpm(node.url, "identity", TpmRequest(timeout_s=BIND_S), TpmIdentity)
    name = AttestationKey(identity.attestation_key).name
    problems: list[NotAttested] = []
    for index, certificate in sorted(identity.certificates.items()):
        secret = secrets.token_bytes(32)
        try:
            key = certified_key(certificate, identity.intermediates, authorities, time.time())
            credential = Credential(timeout_s=BIND_S, index=index, blob=make_credential(key, name, secret))
            answer = await agents.tpm(node.url, "activate", credential, Activated)
        except NotAttested as error:
            problems.append(error)
            continue
        except AgentRefused as error:
            if error.code != "failed":
                raise
            why = error.text
        else:
            if secrets.compare_digest(answer.secret, secret):
                return Binding(
                    node=node.name,
                    endorsement_key=fingerprint(key),
                    attestation_key=identity.attestation_key,
                    certificate=certificate,
                    intermediates=identity.intermediates,
                )
            why = "it returned the wrong secret"
        problems.insert(0, NotAttested("unbound", f"it did not prove that it has the certified TPM: {why}"))
    raise problems[0] if problems else NotAttested("unknown-ek", "its TPM holds no endorsement certificate")
