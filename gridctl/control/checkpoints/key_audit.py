"""Journal each release of a checkpoint's keys, each refusal, and each change of an escrow."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gridctl.errors import Refused
from gridctl.journal.state import JournalState
from gridctl.model.plans import Gate
from gridctl.model.recovery.checkpoints import Checkpoint


def audit_key_change(
    state: JournalState, what: str, tenant: str, gate: Gate, text: str, /, **more: object
) -> None:
    """Journal an action on a tenant's escrow. Raises `Refused`."""
    record = {"what": f"key-{what}", "id": tenant, "who": gate.who, "reason": gate.reason, **more}
    text = f"escrow of tenant {tenant}: {text}" + f": {gate.reason}" * bool(gate.reason)
    state.append("audit", {**record, "text": text})


@contextmanager
def audited_release(
    state: JournalState, checkpoint: Checkpoint, gate: Gate, about: dict[str, Any], purpose: str
) -> Iterator[None]:
    """Journal the outcome of a block that wraps the keys. Send them only after it. Raises `Refused`."""
    record = {"who": gate.who, "reason": gate.reason, "id": checkpoint.id, **about}
    try:
        yield
    except Refused as error:
        record.pop("exposes", None)
        state.append("audit", {**record, "state": "refused", "text": error.text})
        raise
    text, key_ids = f"keys of {checkpoint.id} {purpose}", [shard.key_id for shard in checkpoint.shards]
    state.append("audit", {**record, "state": "released", "text": text, "key_ids": key_ids})
