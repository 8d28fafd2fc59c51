"""Have a node prove that its attestation key is in a genuine TPM."""

import secrets
import time

from gridagent.wire.attestation import Activated, Credential, TpmIdentity, TpmRequest
from gridctl.control.fleet.guarded_agents import GuardedAgents
from gridctl.model.fleet import Node
from gridctl.model.security.attestation import Binding
from gridctl.ports.agents import AgentRefused
from gridctl.trust.tpm.certificate import Certificate
from gridctl.trust.tpm.credential import make_credential
from gridctl.trust.tpm.endorsement import certified_key, fingerprint
from gridctl.trust.tpm.structures import AttestationKey, NotAttested

#: Deriving an RSA endorsement key can take a chip a minute.
BIND_S = 120.0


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
