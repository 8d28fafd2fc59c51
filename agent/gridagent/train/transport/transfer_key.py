"""A spare's key for one handover, made in advance so that its node's TPM can quote the public half."""

from typing import Any

from gridagent.train.transport.encrypted import KeyPair

_reserved: dict[str, KeyPair] = {}


def reserve(args: dict[str, Any]) -> str:
    """Reserve a key for a handover and return its public half in hex: the command `key`.

    The key of any earlier handover is dropped.
    """
    pair = key_for(args["handover"])
    _reserved.clear()
    _reserved[args["handover"]] = pair
    return pair.public.hex()


def key_for(handover: str) -> KeyPair:
    """Return the reserved key, or else a new one."""
    return _reserved.get(handover) or KeyPair()


def forget(handover: str) -> None:
    """Drop the key, once the handover's last channel has been derived from it."""
    _reserved.pop(handover, None)
