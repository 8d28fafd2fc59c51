"""The controller's TLS duties: verify peers, distribute the revocation list, renew its own certificate."""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from gridctl.model.fleet import Node
from gridctl.model.records import Audit
from gridctl.ports.agents import AgentRefused, Agents, AgentUnreachable
from gridctl.trust import (
    Authority,
    IdentityError,
    TrustError,
    client_context,
    own_identity,
    peer_of,
    read_acts,
    revocations,
)
from gridctl.trust.action_log import FILE as ACTS_FILE

RENEW_CHECK_S = 3600.0

log = logging.getLogger("gridctl.control")


class TlsIdentity:
    """Works without the root key. Raises `IdentityError` where the trust folder is incomplete."""

    def __init__(self, trust: Path) -> None:
        self._trust = trust
        self.context = client_context(trust)
        self.read_only_reason = self._read_only_reason()  #: why this certificate is read-only, else empty
        self._renew_checked_s = float("-inf")
        self._log_bytes = -1  #: size of the trust log when it was last read to the end
        self._sending = asyncio.Semaphore(64)  # a whole fleet's handshakes at once would time out
        self._sent_crl: dict[str, str] = {}  #: node -> digest of the revocation list sent to it

    def check(self, tls: Any, node: str) -> None:
        """Raise `AgentRefused` unless the peer is `node` ("" for any node) and is not revoked."""
        try:
            peer = peer_of(tls, self._trust, node=node)
        except IdentityError as error:
            raise AgentRefused("forbidden", str(error)) from None
        if peer.role != "node":
            raise AgentRefused("forbidden", f"{peer} answered, but is not a node")

    def certificate_problem(self) -> str:
        """Return why agents may reject this home's certificate, or "". They give no reason themselves."""
        try:
            own, now = own_identity(self._trust), time.time()
        except IdentityError as error:
            return str(error)
        if now > own.not_after_unix_s:
            return f"the certificate in {self._trust} has expired; get a new one with `gridctl grant`"
        if now < own.not_before_unix_s:
            return f"the certificate in {self._trust} is not valid yet, or the local clock is wrong"
        return ""

    def audit_records(self) -> Iterator[Audit]:
        """Yield the actions on the fleet's trust as audit records, each with a unique `key`.

        Yields nothing if the file is unchanged since it was last read to the end, as this runs every tick.
        """
        try:
            size = (self._trust / ACTS_FILE).stat().st_size
        except FileNotFoundError:
            return
        if size == self._log_bytes:
            return
        for number, action in read_acts(self._trust):
            yield Audit.of(action, key=["trust", number, action.what, action.target, action.t_unix_s])
        self._log_bytes = size

    def reload(self) -> None:
        """Use the certificate that is in the folder now for new connections."""
        self.context.load_cert_chain(self._trust / "operator.crt", self._trust / "operator.key")
        self.read_only_reason = self._read_only_reason()

    def _read_only_reason(self) -> str:
        own = own_identity(self._trust)
        return "" if own.role == "operator" else f"the certificate in {self._trust} belongs to {own}"

    async def tick(self, agents: Agents, nodes: Iterable[Node], *, read_only: bool) -> None:
        """Renew the certificate if due and distribute the revocation list. Call periodically."""
        due = time.monotonic() - self._renew_checked_s > RENEW_CHECK_S
        if (due or revocations.has_revoked_issuer(self._trust)) and (self._trust / "issuer.key").exists():
            self._renew_checked_s = time.monotonic()
            self._renew()
        if not read_only:
            await self._distribute_crl(agents, nodes)

    def _renew(self) -> None:
        try:
            for line in Authority(self._trust).tend():
                log.info("%s", line)
                self.reload()
        except (TrustError, IdentityError, OSError) as error:
            log.warning("the operator's certificate: %s", error)

    async def _distribute_crl(self, agents: Agents, nodes: Iterable[Node]) -> None:
        """Send the newest revocation list once to every reachable node."""
        try:
            pem = (self._trust / "crl.pem").read_bytes()
        except OSError:
            return
        digest = hashlib.sha256(pem).hexdigest()
        due = []
        for node in nodes:
            if not node.reachable:
                self._sent_crl.pop(node.name, None)
            elif self._sent_crl.get(node.name) != digest:
                due.append(self._send_crl(agents, node, pem, digest))
        await asyncio.gather(*due)

    async def _send_crl(self, agents: Agents, node: Node, pem: bytes, digest: str) -> None:
        try:
            async with self._sending:
                # After a restore the node may know revocations that our list would undo.
                with contextlib.suppress(AgentRefused, IdentityError):  # it may have no list yet
                    if (theirs := await agents.get_crl(node.url)) == pem:
                        self._sent_crl[node.name] = digest
                        return
                    if revocations.merge(self._trust, theirs):
                        log.warning("took over revocations from %s that this home did not know", node.name)
                if pem != (self._trust / "crl.pem").read_bytes():
                    return  # the next tick sends the new list
                await agents.put_crl(node.url, pem)
        except AgentRefused as error:
            log.warning("%s rejected the revocation list: %s", node.name, error.text)
        except AgentUnreachable:
            return  # retried at the next tick
        self._sent_crl[node.name] = digest
