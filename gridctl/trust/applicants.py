"""A node that asks to join without a token of its own, and the address that it gets."""

import hashlib
import ipaddress
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from gridctl.trust.authority import AGENT_PORT, split_address
from gridctl.trust.certificates import PublicKey
from gridctl.trust.errors import NotUsable

#: Stands for each node's name in the address of a list of nodes.
NODE = "{node}"
_HOST_NAME = re.compile(r"(?=.{1,253}$)([A-Za-z0-9-]{1,63}\.)*(?![0-9]+$)[A-Za-z0-9-]{1,63}")


class Applicant(NamedTuple):
    """What a node claims. Only `key` is proven."""

    kind: str  #: of the secret: "list" or "pod"
    secret: str
    key: PublicKey
    names: list[str]
    address: str = ""  #: HOST[:PORT] that it asks for
    port: int = 0
    source: str = ""  #: its own end of the connection

    @property
    def key_digest(self) -> str:
        return hashlib.sha256(self.key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)).hexdigest()


class Admitted(NamedTuple):
    """The answer to a node or person."""

    chain: bytes
    listen: str = ""
    proof: str = ""  #: for the journal: the token's name, or the pod's


#: Checks an applicant's claims, and returns the blocking step that admits it.
Review = Callable[[Applicant], Awaitable[Callable[[], Admitted]]]


def listen_address(*choices: str) -> str:
    """Return HOST:PORT, each part from the first [HOST][:PORT] that has it. Raises `NotUsable`."""
    parts = [_parts(choice) for choice in choices if choice]
    host = next((host for host, _ in parts if host), "")
    port = next((port for _, port in parts if port), AGENT_PORT)
    try:
        usable = not ipaddress.ip_address(host).is_unspecified
    except ValueError:
        usable = bool(_HOST_NAME.fullmatch(host))
    if not usable:
        raise NotUsable(f"{host[:70]!a} is not a node's own address: give that with --address")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _parts(address: str) -> tuple[str, int]:
    if address[0] == ":" and address[1:].isdecimal():
        return "", split_address(f"HOST{address}")[1]
    return split_address(address, 0)
