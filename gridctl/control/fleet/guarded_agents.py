"""The client for the agents, which changes nothing there unless this controller may act."""

from typing import Any

import msgspec

from gridagent.wire import (
    DeviceReport,
    FreezeReply,
    FreezeRequest,
    LeaseReply,
    LeaseRequest,
    OpRequest,
    OpStatus,
)
from gridagent.wire.attestation import TpmRequest
from gridagent.wire.exposure import Gone, Inquiry
from gridagent.wire.fabric import PROBE_S_MAX
from gridctl.control.fleet.role import Role
from gridctl.errors import Refused
from gridctl.ports.agents import READ_S, AgentRefused, Agents, T, Transport


class GuardedAgents(Agents):
    """Refuses as an agent would that has seen the next leader's fence."""

    def __init__(self, role: Role, transport: Transport) -> None:
        super().__init__(transport)
        self._role = role

    async def lease(self, url: str, request: LeaseRequest) -> LeaseReply:
        self._check_leads()
        return await super().lease(url, request)

    async def operate(self, url: str, request: OpRequest) -> OpStatus:
        self._check_leads()
        return await super().operate(url, request)

    async def freeze(self, url: str, request: FreezeRequest) -> FreezeReply:
        self._check_leads()
        return await super().freeze(url, request)

    async def put_controllers(self, url: str, urls: list[str]) -> None:
        """Tell the agent where it can renew its certificate."""
        await self._transport.call(
            "PUT", f"{url}/v1/controllers", dict[str, Any], content=msgspec.json.encode(urls)
        )

    async def devices(self, url: str) -> DeviceReport:
        """Return the node's recent readings."""
        return await self._transport.call("GET", f"{url}/v1/devices", DeviceReport)

    async def tpm(self, url: str, what: str, request: TpmRequest, answer: type[T]) -> T:
        """Ask the node's TPM, which changes nothing."""
        read_s = request.timeout_s + READ_S
        return await self._transport.call("POST", f"{url}/v1/tpm/{what}", answer, body=request, read_s=read_s)

    async def gone(self, url: str, inquiry: Inquiry) -> list[Gone]:
        """Return what the node confirms to be gone."""
        return await self._transport.call(
            "POST", f"{url}/v1/gone", list[Gone], content=msgspec.json.encode(inquiry)
        )

    async def fabric(self, url: str, what: str, request: msgspec.Struct, answer: type[T]) -> T:
        """Have the node probe its paths, or describe a set-up."""
        return await self._transport.call(
            "POST", f"{url}/v1/fabric/{what}", answer, body=request, read_s=PROBE_S_MAX
        )

    def _check_leads(self) -> None:
        try:
            self._role.check_leads()
        except Refused as error:
            raise AgentRefused("fenced", error.text) from None
