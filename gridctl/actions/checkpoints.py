"""Verify, restore, compare, pin and prune checkpoints. Without a gate, a call changes nothing."""

from functools import partial
from typing import TYPE_CHECKING

from gridagent.common.plural import plural
from gridctl.actions.verb import DISRUPTIVE, READ_ONLY, REVERSIBLE, Param, Verb, optional, whole
from gridctl.client import routes
from gridctl.model.fleet import join_names
from gridctl.model.plans import Gate
from gridctl.model.recovery.checkpoints import Checkpoint, CheckpointRequest, Difference, Removal, Trial

if TYPE_CHECKING:
    from gridctl.client.api import Client


def remarks(checkpoint: Checkpoint) -> str:
    """Return what is wrong or special about a checkpoint."""
    needs = f"unrecoverable if any of {join_names(checkpoint.needs)} is lost" if checkpoint.needs else ""
    return "; ".join(
        filter(None, (checkpoint.why, "abandoned" if checkpoint.abandoned else "", checkpoint.kept, needs))
    )


def _verify(client: "Client", name: str, gate: Gate, on: str = "") -> list[Trial]:
    return client.request(
        routes.CHECKPOINT_TRIAL, CheckpointRequest(name=name, other=on, gate=gate), verb="verify"
    )


def _restore(
    client: "Client", name: str, gate: Gate | None, into: str = "", force: bool = False
) -> list[Trial]:
    request = CheckpointRequest(name=name, other=into, force=force, gate=gate)
    return client.request(routes.CHECKPOINT_TRIAL, request, verb="restore")


def _prune(client: "Client", job: str, gate: Gate | None, keep: int = 0) -> list[Removal]:
    return client.request(routes.CHECKPOINT_GC, CheckpointRequest(name=job, keep=keep, gate=gate))


def _diff(client: "Client", name: str, _: Gate | None, other: str) -> list[Difference]:
    return client.request(routes.CHECKPOINT_DIFF, CheckpointRequest(name=name, other=other))


def _trials(trials: list[Trial]) -> list[str]:
    return ["; ".join(filter(None, (f"{t.checkpoint}: {t.outcome}", t.why, *t.notes))) for t in trials]


def _outcome(wanted: str, name: str, trials: list[Trial]) -> str:
    failed = [f"{name}: NOT {wanted}"] if trials[-1].outcome != wanted else []
    return "\n".join([*failed, *_trials(trials)])


def _removals(found: list[Removal]) -> list[str]:
    return [f"removes {r.checkpoint} from {r.tier}" for r in found] or ["nothing to remove"]


def _differences(name: str, found: list[Difference]) -> str:
    lines = [f"{d.category:<12} {d.name}: {d.change}" for d in found if d.change != "same"]
    return "\n".join([f"{name}: {len(found) - len(lines)} of {len(found)} entries are the same", *lines])


def _pinning(verb: str, key: str, text: str, command: str) -> Verb[Checkpoint]:
    def call(client: "Client", name: str, gate: Gate) -> Checkpoint:
        return client.request(routes.CHECKPOINT_PIN, CheckpointRequest(name=name, gate=gate), verb=verb)

    return Verb(
        verb,
        key,
        "checkpoint",
        text,
        DISRUPTIVE,
        command,
        call,
        lambda _, found: f"{found.id}: {verb}ned",
        confirms=lambda name, _: name.partition("@")[0],
    )


VERIFY = Verb(
    "verify",
    "v",
    "checkpoint",
    "read every copy and train one step from it",
    REVERSIBLE,
    "checkpoint verify {name}",
    _verify,
    partial(_outcome, "verified"),
    params=(optional("on", "node for the sandbox"),),
    reason_label="",
)
RESTORE = Verb(
    "restore",
    "r",
    "checkpoint",
    "resume a job that waits with --resume",
    DISRUPTIVE,
    "checkpoint restore {name}",
    _restore,
    partial(_outcome, "restored"),
    params=(optional("into", "job, if another"), Param.flag("force", "even if it is suspect", "--force")),
    preview=lambda client, name, _, **values: _trials(_restore(client, name, None, **values)),
    confirms=lambda name, texts: texts.get("into") or name.partition("@")[0],
)
DIFF = Verb(
    "diff",
    "d",
    "checkpoint",
    "compare it with another checkpoint",
    READ_ONLY,
    "checkpoint diff {name}",
    _diff,
    _differences,
    params=(Param("other", "JOB, JOB@STEP or ID"),),
)
PIN = _pinning("pin", "p", "protect it from removal", "checkpoint pin {name}")
UNPIN = _pinning("unpin", "P", "let retention remove it again", "checkpoint pin {name} --remove")
PRUNE = Verb(
    "prune",
    "g",
    "job",
    "remove its old checkpoints",
    DISRUPTIVE,
    "checkpoint gc {name}",
    _prune,
    lambda job, found: f"{job}: {plural(len(found), 'removal')} done",
    params=(optional("keep", "keep per tier", whole(1)),),
    preview=lambda client, job, _, **values: _removals(_prune(client, job, None, **values)),
)

VERBS = (VERIFY, RESTORE, DIFF, PIN, UNPIN, PRUNE)
