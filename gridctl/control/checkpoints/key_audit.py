"""Journal each release of a checkpoint's keys, each refusal, and each change of an escrow."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from gridctl.errors import Refused
from gridctl.journal.state import JournalState
from gridctl.model.plans import Gate
from gridctl.model.records import Audit
from gridctl.model.recovery.checkpoints import Checkpoint


def audit_key_change(
    state: JournalState, what: str, tenant: str, gate: Gate, text: str, /, **more: object
) -> None:
    """Journal an action on a tenant's escrow. Raises `Refused`."""
    text = f"escrow of tenant {tenant}: {text}" + (f": {gate.reason}" if gate.reason else "")
    state.write(Audit(what=f"key-{what}", id=tenant, who=gate.who, reason=gate.reason, text=text, rest=more))


@contextmanager
def audited_release(
    state: JournalState, checkpoint: Checkpoint, gate: Gate, audit: Audit, purpose: str
) -> Iterator[None]:
    """Journal the outcome of a block that wraps the keys. Send them only after it. Raises `Refused`."""
    record = replace(audit, who=gate.who, reason=gate.reason, id=checkpoint.id)
    try:
        yield
    except Refused as error:
        state.write(replace(record, state="refused", text=error.text, exposes=None))
        raise
    text, key_ids = f"keys of {checkpoint.id} {purpose}", [shard.key_id for shard in checkpoint.shards]
    state.write(replace(record, state="released", text=text, rest=record.rest | {"key_ids": key_ids}))
