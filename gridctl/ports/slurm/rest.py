"""Read from Slurm through slurmrestd; reading is the part that works on every release.

On 22.05, a signal sent this way ended a job whose tasks handled it; one from scancel does not.
"""

import os
import pwd
import re
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

from gridctl.errors import Refused
from gridctl.model.cluster.slurm import SlurmAccess
from gridctl.ports.slurm.shapes import SlurmUnreachable, errors_in

#: API versions, from Slurm 25.11 back to 22.05; each server supports a few of them.
_VERSIONS = [f"v0.0.{number}" for number in range(44, 37, -1)]
_HINTS = {
    404: f"does it serve an API from {_VERSIONS[-1]} to {_VERSIONS[0]}? See its option -s",
    502: "is slurmctld up?",
}
_JWT = re.compile(r"(?:SLURM_JWT=)?([A-Za-z0-9_.=-]+)")


class Rest:
    """A slurmrestd client. Raises `SlurmUnreachable`. `mint` creates a token if no token file is set."""

    def __init__(self, access: SlurmAccess, mint: Callable[[], Awaitable[str]]) -> None:
        self._access, self._mint, self._minted = access, mint, ""
        self._version, self._tls = _VERSIONS[0], ssl.create_default_context()

    async def read(self, what: str) -> bytes:
        """Return nodes, jobs or reservations as JSON."""
        for version in dict.fromkeys((self._version, *_VERSIONS)):
            self._version = version
            status, content = await self._get(what)
            if status != 404:
                break
        if status != 200:  # 22.05 does not distinguish a bad token from a dead slurmctld
            hint = _HINTS.get(status, "has the token expired?")
            raise SlurmUnreachable(f"slurmrestd returned {status} ({errors_in(content)}): {hint}")
        return content

    async def _get(self, path: str) -> tuple[int, bytes]:
        import httpx

        access = self._access
        try:
            if access.token_file:
                text = Path(access.token_file).read_text("ascii", "replace")
            else:
                text = self._minted = self._minted or await self._mint()
            if not (token := _JWT.fullmatch(text.strip())):
                raise SlurmUnreachable(f"{access.token_file or 'scontrol'} has no token for slurmrestd")
            headers = {"X-SLURM-USER-NAME": pwd.getpwuid(os.getuid()).pw_name, "X-SLURM-USER-TOKEN": token[1]}
            async with httpx.AsyncClient(
                timeout=access.timeout_s, trust_env=False, verify=self._tls
            ) as client:
                url = f"{access.rest.rstrip('/')}/slurm/{self._version}/{path}"
                response = await client.get(url, headers=headers)
        except (OSError, Refused, httpx.HTTPError, httpx.InvalidURL) as error:
            raise SlurmUnreachable(
                f"slurmrestd at {access.rest}: {str(error) or type(error).__name__}"
            ) from None
        return response.status_code, response.content
