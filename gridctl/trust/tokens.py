"""One-time enrolment tokens: stored hashed, each valid for one node.

A person's invitation is stored as a token for the node "ROLE/NAME", which no node can be called.
In place of a host it has the tenant that they are limited to, if any.

`tokens/SHA256` is an unused token, `tokens/SHA256.used` a spent one. Spending is an atomic rename, so only
one of two concurrent claims succeeds, even across processes.
"""

import hashlib
import json
import os
import secrets
from pathlib import Path

from gridagent.common.identity import write_file
from gridctl.trust.errors import TokenRefused

TTL_S = 3600.0
#: The longest lifetime. Every token is kept this long, so that a late claim gets a precise error.
KEEP_S = 7 * 86400.0


def new_secret(folder: Path, now_unix_s: float) -> str:
    """Forget old tokens, and return 256 random bits."""
    folder.mkdir(mode=0o700, exist_ok=True)
    for path in folder.iterdir():
        if now_unix_s - path.stat().st_mtime > KEEP_S:
            path.unlink(missing_ok=True)
    return secrets.token_urlsafe(32)


def create(folder: Path, node: str, host: str, now_unix_s: float, ttl_s: float = TTL_S) -> str:
    """Return a new secret that enrols `node`, serving at `host`, once, within `ttl_s`."""
    secret = new_secret(folder, now_unix_s)
    record = {"node": node, "host": host, "expires_unix_s": now_unix_s + ttl_s}
    write_file(folder / digest(secret), json.dumps(record).encode(), 0o600)
    return secret


def claim(folder: Path, secret: str, node: str, now_unix_s: float) -> str:
    """Spend a token for `node` and return the host where the node will serve. Raises `TokenRefused`."""
    path = folder / digest(secret)
    advice = f"create a new one with `gridctl {'team invite' if '/' in node else 'enroll'}`"
    used = path.with_suffix(".used")
    try:
        record = json.loads(path.read_bytes())
    except FileNotFoundError:
        why = "was already used" if used.exists() else "is unknown here, or was withdrawn"
        raise TokenRefused(f"the token {why}: {advice}") from None
    if now_unix_s > record["expires_unix_s"]:
        raise TokenRefused(f"the token has expired: {advice}")
    if record["node"] != node:
        raise TokenRefused(f"the token is for node {record['node']}, not for {node!a}")
    try:
        os.rename(path, used)
    except FileNotFoundError:
        raise TokenRefused(f"the token was already used: {advice}") from None
    return str(record["host"])


def withdraw(folder: Path, node: str) -> bool:
    """Invalidate all unused tokens of a node, and return whether there were any."""
    found = unused(folder, node)
    for path in found:
        path.unlink(missing_ok=True)
    return bool(found)


def unused(folder: Path, node: str) -> dict[Path, float]:
    """Return the files of a node's unused tokens, and when each expires."""
    records = {path: json.loads(path.read_bytes()) for path in folder.glob("*") if not path.suffix}
    return {path: record["expires_unix_s"] for path, record in records.items() if record["node"] == node}


def digest(secret: str) -> str:
    """Return a token's file name. A plain hash is enough: 256 random bits cannot be guessed from it."""
    return hashlib.sha256(secret.encode()).hexdigest()
