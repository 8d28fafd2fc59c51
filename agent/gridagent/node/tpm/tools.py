"""Run tpm2-tools, each in a child process that ends with its caller's deadline."""

import asyncio
import contextlib
import os
import re
from pathlib import Path

from gridagent.errors import OpFailed

_AUTH_FAILED = re.compile(r"0x0*(9A2|98E)\b", re.IGNORECASE)


class Tools:
    """The tools for one TPM, named by its TCTI. They exchange files in `folder`."""

    def __init__(self, tcti: str, folder: Path) -> None:
        self._tcti, self.folder = tcti, folder

    async def run(self, command: str) -> bytes:
        """Run a command such as "nvread 0x1c00002" and return its output. Raises `OpFailed`."""
        tool, *words = f"tpm2_{command}".split()
        try:
            child = await asyncio.create_subprocess_exec(
                tool,
                *words,
                cwd=self.folder,
                env=os.environ | {"TPM2TOOLS_TCTI": self._tcti, "TSS2_LOG": "all+none"},
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )
        except FileNotFoundError as error:
            raise OpFailed(f"{tool} is missing: install tpm2-tools on the node") from error
        try:
            output, errors = await child.communicate()
        except asyncio.CancelledError:
            with contextlib.suppress(ProcessLookupError):
                child.kill()  # not awaited: it may be stuck in the driver
            raise
        if child.returncode:
            text = " ".join(errors.decode(errors="replace").replace("ERROR:", "").split())[:300]
            advice = "; the endorsement hierarchy must have no password" if _AUTH_FAILED.search(text) else ""
            raise OpFailed(f"{tool} failed on {self._tcti}: {text}{advice}")
        return output

    async def with_keys(self, command: str) -> bytes:
        """Run a command that loads keys. Without a resource manager, earlier ones still fill the TPM."""
        if not re.search("tpmrm|abrmd", self._tcti):
            await self.run("flushcontext --transient-object")
        return await self.run(command)

    async def handles(self, kind: str) -> list[int]:
        """Return the handles of a kind, "nv-index" or "persistent", in ascending order."""
        listed = await self.run(f"getcap handles-{kind}")
        return sorted(int(word, 16) for word in re.findall(rb"0x[0-9A-Fa-f]+", listed))

    def read(self, name: str) -> bytes:
        return (self.folder / name).read_bytes()
