"""The node's TPM: its keys, the proof that they belong together, and quotes. Nothing is stored in it."""

import asyncio
import contextlib
import os
import re
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from gridagent.common.home import AgentConfig, read_line
from gridagent.errors import OpFailed, Refused
from gridagent.node.tpm import endorsement
from gridagent.node.tpm.tools import Tools
from gridagent.wire import NodeStatus
from gridagent.wire.attestation import (
    Activated,
    Claims,
    Credential,
    Quote,
    QuoteRequest,
    TpmIdentity,
    TpmRequest,
    qualifying_data,
)

# A primary key is derived from the TPM's seed, so it survives a reinstall. In the endorsement hierarchy, its
# quotes show the true boot counters and firmware version. `noda`: power cuts must not lock it out.
_CREATE_KEY = (
    "createprimary -C e -g sha256 -G ecc256:ecdsa-sha256:null -c ak.ctx"
    " -a fixedtpm|fixedparent|sensitivedataorigin|userwithauth|noda|restricted|sign"
)


class Tpm:
    """Serves one request at a time. Each raises `OpFailed`, or `Refused` at its deadline."""

    def __init__(self, config: AgentConfig) -> None:
        self._config = config
        name = config.tpm or os.path.abspath(Path(config.sysroot, "dev/tpmrm0"))
        self._tcti = f"device:{name}" if name.startswith("/") else name
        self._turn = asyncio.Lock()
        self._key_context = b""  #: encrypted by the TPM, and valid until its next reset
        self._reading: asyncio.Task[dict[str, list[str]]] | None = None

    async def identity(self, request: TpmRequest) -> TpmIdentity:
        async with self._tools(request) as tools:
            await self._create_key(tools)
            await tools.with_keys("readpublic -c ak.ctx -o ak.pub")
            own, chain = await endorsement.certificates(tools)
            return TpmIdentity(attestation_key=tools.read("ak.pub"), certificates=own, intermediates=chain)

    async def activate(self, request: Credential) -> Activated:
        async with self._tools(request) as tools:
            await self._create_key(tools)
            return Activated(secret=await endorsement.activate(tools, request.index, request.blob))

    async def quote(self, request: QuoteRequest, status: NodeStatus) -> Quote:
        async with self._tools(request) as tools:
            claims = Claims(node=status.node, boot_id=status.boot_id, versions=await self._versions(status))
            pcrs = ",".join(map(str, sorted(set(request.pcrs))))
            command = (
                f"quote -c ak.ctx -g sha256 -l sha256:{pcrs} -q {qualifying_data(request, claims).hex()}"
                " -m attest -s signature -o values -F values"
            )
            (tools.folder / "ak.ctx").write_bytes(self._key_context)
            try:
                await tools.with_keys(command)
            except OpFailed:  # no valid context yet, or a PCR changed between signing and reading
                await self._create_key(tools)
                await tools.with_keys(command)
            attest, signature, values = map(tools.read, ("attest", "signature", "values"))
            return Quote(attest=attest, signature=signature, values=values, claims=claims)

    async def _versions(self, status: NodeStatus) -> dict[str, list[str]]:
        if self._reading is None or self._reading.done():  # a hung GPU driver must block only one thread
            root = Path(self._config.sysroot)
            self._reading = asyncio.create_task(asyncio.to_thread(versions, root, status.driver))
        return await asyncio.shield(self._reading)

    async def _create_key(self, tools: Tools) -> None:
        await tools.with_keys(_CREATE_KEY)
        self._key_context = tools.read("ak.ctx")

    @contextlib.asynccontextmanager
    async def _tools(self, request: TpmRequest) -> AsyncIterator[Tools]:
        kind, _, path = self._tcti.partition(":")
        if kind == "device" and not os.path.exists(path):
            raise OpFailed(f"there is no {path}: enable TPM 2.0 in the firmware, or set tpm in agent.toml")
        if kind == "device" and not os.access(path, os.R_OK | os.W_OK):
            raise OpFailed(f"the agent may not open {path}: add its user to the group tss")
        memory = self._config.snapshot_memory  # a full disk must not prevent a recovery
        parent = memory if os.access(memory, os.W_OK) else None
        try:
            async with asyncio.timeout(request.timeout_s), self._turn:
                with tempfile.TemporaryDirectory(
                    prefix="tpm", dir=parent, ignore_cleanup_errors=True
                ) as folder:
                    yield Tools(self._tcti, Path(folder))
        except TimeoutError as error:
            raise Refused("busy", f"its TPM did not answer within {request.timeout_s:g} s") from error


def versions(sysroot: Path, driver: str) -> dict[str, list[str]]:
    """Return the distinct versions of driver, kernel and firmware; "" stands for an unreadable GPU's."""
    nvidia = [read_line(path / "information") for path in sysroot.glob("proc/driver/nvidia/gpus/*")]
    amd = [read_line(path / "vbios_version") for path in sysroot.glob("sys/bus/pci/drivers/amdgpu/*:*")]
    found = {
        "driver": [read_line(sysroot / "sys/module/nvidia/version") or driver],
        "bios": [read_line(sysroot / "sys/class/dmi/id/bios_version")],
        "vbios": ["".join(re.findall(r"Video BIOS:[ \t]*(\S+)", text)) for text in nvidia] + amd,
        "kernel": [read_line(sysroot / "proc/sys/kernel/osrelease")],
    }
    return {name: sorted({text[:100] for text in texts}) for name, texts in found.items() if any(texts)}
