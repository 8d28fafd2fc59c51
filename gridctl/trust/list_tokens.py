"""Tokens for a list of nodes: one join for each name, until the token expires. Hold the authority's lock.

`tokens/SHA256.list` never changes. `tokens/SHA256.jsonl` has a line for each name that joined or was
withdrawn; it is a log, so several controllers merge their copies.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from gridagent.common.identity import write_file
from gridctl.trust import tokens
from gridctl.trust.errors import TokenRefused

_ADVICE = "create a new one with `gridctl enroll`"


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """What a token allows."""

    racks: dict[str, str]  #: of each node; "": unknown
    address: str = ""  #: [HOST][:PORT], where HOST contains {node}
    expires_unix_s: float


class ListToken:
    """A stored token."""

    def __init__(self, path: Path) -> None:
        self.name = f"token/{path.stem[:12]}"  #: for `gridctl revoke`
        self.terms = msgspec.json.decode(path.read_bytes(), type=Terms)
        self._log = path.with_suffix(".jsonl")
        self._lines = self._log.read_bytes() if self._log.exists() else b""
        self._keys: dict[str, str] = {}  #: node -> digest of the key that joined; "": withdrawn
        for node, key in map(json.loads, self._lines.splitlines()):
            self._keys[node] = self._keys.get(node, key) and key

    @property
    def unused(self) -> list[str]:
        """The names that have neither joined nor been withdrawn."""
        return [node for node in self.terms.racks if node not in self._keys]

    def admits(self, host_names: Sequence[str], key_digest: str) -> str:
        """Return the name under which this machine may join. Raises `TokenRefused`."""
        node = match(host_names, self.terms.racks)
        if self._keys.get(node, key_digest) != key_digest:
            why = "already used" if self._keys[node] else "withdrawn"
            raise TokenRefused(f"the token was {why} for {node}: {_ADVICE}")
        return node

    def spend(self, nodes: Iterable[str], key_digest: str) -> None:
        """Record that only this key may have these names; "": none may."""
        self._lines += "".join(f"{json.dumps([node, key_digest])}\n" for node in nodes).encode()
        write_file(self._log, self._lines, 0o600)


def create(folder: Path, terms: Terms, now_unix_s: float) -> str:
    """Store a token and return its secret."""
    secret = tokens.new_secret(folder, now_unix_s)
    write_file(folder / f"{tokens.digest(secret)}.list", msgspec.json.encode(terms), 0o600)
    return secret


def find(folder: Path, secret: str, now_unix_s: float) -> ListToken:
    """Return the unexpired token with this secret. Raises `TokenRefused`."""
    try:
        token = ListToken(folder / f"{tokens.digest(secret)}.list")
    except FileNotFoundError:
        raise TokenRefused(f"the token is unknown here: {_ADVICE}") from None
    if now_unix_s > token.terms.expires_unix_s:
        raise TokenRefused(f"the token has expired: {_ADVICE}")
    return token


def stored(folder: Path) -> Iterator[ListToken]:
    """Yield the tokens, with those that have expired lately."""
    return map(ListToken, sorted(folder.glob("*.list")))


def withdraw(folder: Path, target: str) -> bool:
    """Withdraw a node from every token, or all nodes from `token/ID`. Return whether any token matched."""
    found = False
    for token in stored(folder):
        if nodes := [node for node in token.terms.racks if target in (node, token.name)]:
            token.spend(nodes, "")
            found = True
    return found


def match(host_names: Sequence[str], nodes: Iterable[str]) -> str:
    """Return the one node that a machine with these names is. Raises `TokenRefused`.

    A short name matches a full one. Two full names match only if they are equal, but for case.
    """
    listed, own = list(nodes), {name.lower().rstrip(".") for name in host_names}
    short = {name.partition(".")[0] for name in own}
    found = (
        [node for node in listed if node in host_names[:1]]
        or [node for node in listed if node.lower() in own]
        or [node for node in listed if node.lower() in short]
        or [node for node in listed if own == short and node.lower().partition(".")[0] in own]
    )
    if len(found) == 1:
        return found[0]
    called = " or ".join(ascii(name[:70]) for name in host_names[:2])
    why = f"{called} may be {found[0]} or {found[1]}" if found else f"the token is not for {called}"
    raise TokenRefused(f"{why}: give this node's name with --node" + ("" if found else f", or {_ADVICE}"))
