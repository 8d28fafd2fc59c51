"""What a restart resumes from, and how much work it loses. Pure."""

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.assess.checkpoints import reason_unusable
from gridctl.errors import Refused
from gridctl.model.display.live import Saved
from gridctl.model.display.units import elapsed
from gridctl.model.fleet import Job, join_names
from gridctl.model.recovery.checkpoints import Catalog, Checkpoint
from gridctl.model.recovery.launches import Launch
from gridctl.runbook.lifetimes import takes_checkpoints
from gridctl.runbook.restart.conversion import Conversion

#: The longest wait for a checkpoint that was asked for, or whose interval is unknown; and for any.
_WAIT_S, _WAIT_S_MAX = 600.0, 3300.0
#: A job that has saved nothing is restarted without a person only if it is younger than this.
_YOUNG_S = 600.0


class Resume(msgspec.Struct, frozen=True, kw_only=True):
    """`text` completes "Work lost: ..."."""

    text: str
    ours: bool = False  #: the ranks wait for one of gridctl's checkpoints
    step: int = -1  #: of that checkpoint
    steps_lost: int = 0  #: 0: none, or unknown
    wait_s: float = 0.0  #: for the script's next checkpoint, before the ranks are stopped
    saves: bool = False  #: the ranks write one of ours at a common boundary, and wait there to be stopped
    doubt: str = ""  #: why a person should decide
    gives_up: str = ""  #: likewise, if that is because of the training that is lost
    conversion: Conversion | None = None  #: the survivors first make that checkpoint from snapshots


def resume_of(
    launch: Launch, job: Job | None, catalog: Catalog, saved: Saved | None, now_unix_s: float, *, waits: bool
) -> Resume:
    """`saved`: the newest checkpoint in the journal. `waits`: the job still trains, and is in no hurry."""
    step = _steps_done(job)
    if waits and job and step is not None and _can_save_now(job):
        text = "none: the ranks write a checkpoint at their next common step, and wait there"
        return Resume(text=text, ours=True, step=step, saves=True)
    since_unix_s = _lineage_unix_s(launch)
    saved = saved if saved and saved.t_unix_s >= since_unix_s else None
    told = saved if saved and saved.state == "told" else None
    newest = _newest_usable(catalog, launch.job, since_unix_s)
    # Trainers write checkpoints that many scripts never load. So theirs count only if ours are not kept up.
    is_kept_up = newest is not None and bool(newest.shards[0].order.schedule.every_steps)
    if newest and (is_kept_up or not (told and told.step > newest.step)):
        resume = _from_ours(newest, step, now_unix_s)
        return replace(resume, text=resume.text + _unless_slots(job))
    own_unix_s = max(launch.checkpoint_unix_s, told.t_unix_s if told else 0.0)
    ran_s = now_unix_s - launch.launched_unix_s
    if own_unix_s:
        since = f"the {elapsed(now_unix_s - own_unix_s)} since the script's last checkpoint, if it loads that"
    else:
        since = f"unknown, at most all {elapsed(ran_s)} of the job: no checkpoint was seen"
    if saved and not (told or own_unix_s):
        blind = join_names(catalog.blind) or "see `gridctl checkpoint list`"
        return Resume(text=since, doubt=f"none of gridctl's checkpoints of {launch.job} can be read: {blind}")
    if not waits:
        return Resume(text=since)
    return _after_waiting(launch, since, never_saved=not own_unix_s and ran_s > _YOUNG_S)


def resume_before(step: int, launch: Launch, job: Job | None, catalog: Catalog, now_unix_s: float) -> Resume:
    """Resume from before a step ran. Raises `Refused`: a script's own choice of checkpoint is not ours."""
    earlier = [checkpoint for checkpoint in catalog.checkpoints if checkpoint.step <= step]
    found = _newest_usable(Catalog(earlier), launch.job, _lineage_unix_s(launch))
    if found is None:
        text = f"gridctl has no checkpoint of {launch.job} from before step {step}"
        raise Refused("state-lost", f"{text}: start the job again from one of the script's own")
    return _from_ours(found, _steps_done(job), now_unix_s)


def resume_converted(conversion: Conversion, job: Job) -> Resume:
    """Resume from the checkpoint that a conversion writes."""
    lost = max(0, job.steps_done - conversion.step)
    text = f"{plural(lost, 'step')} since the snapshots of step {conversion.step}"
    return Resume(text=text, ours=True, step=conversion.step, steps_lost=lost, conversion=conversion)


def _unless_slots(job: Job | None) -> str:
    has_slots = job and all(rank.protection.slot_steps for rank in job.ranks)
    return "; fewer if all ranks stay on their nodes, which have their slots" if has_slots else ""


def _steps_done(job: Job | None) -> int | None:
    return None if job is None or job.sessionless else job.steps_done


def _can_save_now(job: Job) -> bool:
    return job.state == "training" and not job.has_bad_loss and takes_checkpoints(job)


def _lineage_unix_s(launch: Launch) -> float:
    """A checkpoint of an earlier submission counts only if this one was started from it."""
    return 0.0 if launch.resumes else launch.launched_unix_s


def _after_waiting(launch: Launch, since: str, *, never_saved: bool) -> Resume:
    """Wait for the script's next checkpoint. `since`: what is lost if none comes."""
    if launch.saves_when_asked:
        return Resume(
            text="none: the framework saves at the ranks' next common step, and waits", wait_s=_WAIT_S
        )
    asks = next((r.of.checkpoint_signal for r in launch.answering if r.of.checkpoint_signal), "")
    every_s = max(runner.of.activity.checkpoint_every_s for runner in launch.runners)
    wait_s = _WAIT_S if asks else min(_WAIT_S_MAX, max(_WAIT_S, 1.5 * every_s))
    how = f"saves on {asks}" if asks else "writes its next checkpoint"
    text = f"a few seconds, if the script {how} within {elapsed(wait_s)}; otherwise {since}, and the wait"
    is_blind = never_saved and not asks
    doubt = f"{launch.job} was never seen to save: start it with --checkpoint-dir" if is_blind else ""
    return Resume(text=text, wait_s=wait_s, doubt=doubt)


def _newest_usable(catalog: Catalog, job: str, since_unix_s: float) -> Checkpoint | None:
    ours = [c for c in catalog.checkpoints if c.t_unix_s >= since_unix_s and c.world_size]
    return next((c for c in reversed(ours) if not reason_unusable(c, job)), None)


def _from_ours(checkpoint: Checkpoint, step: int | None, now_unix_s: float) -> Resume:
    lost = 0 if step is None else max(0, step - checkpoint.step)
    steps = "the steps" if step is None else plural(lost, "step")
    text = f"{steps} since checkpoint {checkpoint.id}, {elapsed(now_unix_s - checkpoint.t_unix_s)} old"
    return Resume(text=text, ours=True, step=checkpoint.step, steps_lost=lost)
