"""Judge a rehearsal: compare the traces of its trials, and name what would make the job reproducible."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from gridagent.wire.rehearsal import Trace
from gridctl.model.fleet import join_names
from gridctl.model.recovery.rehearsals import NOT_DETERMINISTIC, TRIALS, Combination, Rehearsal, TrialResult

#: Every process has these, seeded from the system, whether or not the script draws from them.
_SEEDS = {"rng/python": "random.seed(N)", "rng/numpy": "numpy.random.seed(N)"}
#: From torch's note "Reproducibility", NCCL's list of variables, and Megatron's deterministic mode.
_GPU_SETTINGS = {
    "NCCL_ALGO": ("Ring", "a new communicator may choose another order of summation"),
    "NCCL_PROTO": ("Simple", "the protocol affects how a sum is split"),
    "CUBLAS_WORKSPACE_CONFIG": (":4096:8", "cuBLAS may vary when several streams use it"),
}


class TrialOutcome:
    """What all processes of a trial computed."""

    def __init__(
        self, traces: Iterable[Trace], world_size: int, steps: int, *, is_watched: bool = False
    ) -> None:
        self.is_watched = is_watched  #: it is a plain loop, which is found only after its first steps
        #: (step, rank) -> the losses; a step that was trained twice may have two.
        self.losses: dict[tuple[int, int], set[str]] = defaultdict(set)
        self.digests: dict[tuple[str, int], str] = {}  #: by (part, rank)
        for trace in traces:
            for step in trace.steps:
                self.losses[step.step, trace.rank].add(step.loss_hex)
            if trace.final:
                self.digests |= {(part, trace.rank): digest for part, digest in trace.final.digests.items()}
        first = min((step for step, _ in self.losses), default=0) if is_watched else 0
        wanted = ((step, rank) for step in range(first, steps) for rank in range(world_size))
        self.has_all_steps = all(one in self.losses for one in wanted)
        self.has_all_states = all(("parameters", rank) in self.digests for rank in range(world_size))


def differing_parts(baseline: TrialOutcome, other: TrialOutcome) -> set[str]:
    """Return the parts of the final state that differ on any rank."""
    return {part for (part, _), _ in baseline.digests.items() ^ other.digests.items()}


def unused_generators(baseline: TrialOutcome, repeat: TrialOutcome) -> set[str]:
    """Return the global generators that are unseeded, if two undisturbed runs differ in nothing else."""
    parts = differing_parts(baseline, repeat)
    return parts if parts <= _SEEDS.keys() and baseline.losses == repeat.losses else set()


def _compare_losses(baseline: TrialOutcome, other: TrialOutcome) -> tuple[str, str]:
    for step, rank in sorted(baseline.losses.keys() & other.losses.keys()):
        if len((baseline.losses[step, rank] | other.losses[step, rank]) - {""}) > 1:
            return "different", f"the loss first differs at step {step} on rank {rank}"
    if not (baseline.has_all_steps and baseline.losses == other.losses):
        return "unknown", "the losses of some steps are missing"
    reported = [float.fromhex(loss) for losses in baseline.losses.values() for loss in losses if loss]
    if not reported and baseline.is_watched:  # the final state alone decides
        return "none", ""
    if not reported:
        return "unknown", "the script reports no loss: call session.end_step(loss=loss)"
    if not all(map(math.isfinite, reported)):
        return "unknown", "some losses are not finite, which hides differences"
    return "identical", ""


def _compare_states(baseline: TrialOutcome, other: TrialOutcome, ignored: Collection[str]) -> tuple[str, str]:
    if not (baseline.has_all_states and other.has_all_states):
        return "unknown", "not every rank has digests of its parameters"
    parts = differing_parts(baseline, other).difference(ignored)
    return ("different", f"the final state differs in {join_names(parts)}") if parts else ("identical", "")


def judge(trial: TrialResult, outcomes: Mapping[str, TrialOutcome]) -> TrialResult:
    """Return the trial with its identity. Without the repeat's outcome, a difference leaves it unjudged."""
    if "repeat" not in outcomes:
        judged = judge(trial, {**outcomes, "repeat": outcomes["baseline"]})
        return trial if judged.identity == "no" else judged
    baseline, repeat = outcomes["baseline"], outcomes["repeat"]
    ignored = unused_generators(baseline, repeat)

    def compare(other: TrialOutcome) -> list[tuple[str, str]]:
        return [_compare_losses(baseline, other), _compare_states(baseline, other, ignored)]

    found = compare(outcomes[trial.name])
    if trial.name != "repeat":
        unknown = ("unknown", "the two undisturbed runs already differ")
        pairs = zip(found, compare(repeat), strict=True)
        found = [unknown if control == "different" else verdict for verdict, (control, _) in pairs]
        varying = differing_parts(baseline, repeat)
        if "parameters" not in varying and baseline.losses == repeat.losses:
            # A part that always varies, such as a timer, must not excuse the others.
            steady = _compare_states(baseline, outcomes[trial.name], varying)
            found[1] = steady if steady[0] == "different" else found[1]
    (losses, _), (digests, _) = found
    identity = "yes" if losses in ("identical", "none") and digests == "identical" else "unknown"
    return replace(
        trial,
        losses=losses,
        digests=digests,
        identity="no" if "different" in (losses, digests) else identity,
        text="; ".join(dict.fromkeys(filter(None, [*(text for _, text in found), *trial.text.split("; ")]))),
    )


def differs(outcomes: Mapping[str, TrialOutcome]) -> bool:
    """Return whether any trial has computed something else than the baseline."""
    baseline = outcomes["baseline"]
    return any(one.losses != baseline.losses or differing_parts(baseline, one) for one in outcomes.values())


def verdict(trials: Sequence[TrialResult], needed: Collection[str] = TRIALS) -> tuple[str, str]:
    """Return the final state of a rehearsal with these trials, and why. It passes only with all `needed`."""
    for trial in trials:
        if trial.state == "failed" or (trial.identity == "no" and trial.name != "repeat"):
            return "failed", f"{trial.name}: {trial.text}".partition("\n")[0]
    by_name = {trial.name: trial for trial in trials}
    for name in (name for name in TRIALS if name in needed and name != "baseline"):
        trial = by_name.get(name, TrialResult(name=name))
        if trial.identity == "no":
            return "inconclusive", f"{NOT_DETERMINISTIC}: {trial.text}"
        if trial.identity != "yes":
            return "inconclusive", f"{name}: {trial.text or 'it did not run'}"
    return "passed", "losses and final state are bit-identical in every trial"


def pause_s(traces: Iterable[Trace]) -> float | None:
    """Return by how much the first step of a new generation exceeded the median, on the ranks that stayed."""
    pauses = []
    for trace in traces:
        after = [step.step_s for step in trace.steps if step.epoch != trace.steps[0].epoch]
        if usual := sorted(after[1:]):
            pauses.append(max(0.0, after[0] - usual[len(usual) // 2]))
    return max(pauses, default=None)


def missing_settings(facts: Mapping[str, str], outcomes: Mapping[str, TrialOutcome]) -> list[str]:
    """Return the settings for reproducibility that the job lacks, the likeliest cause first."""
    baseline, repeat, found = outcomes["baseline"], outcomes["repeat"], []
    parts = differing_parts(baseline, repeat) - unused_generators(baseline, repeat)
    for part in sorted((part for part in parts if part.startswith("rng/")), key=lambda p: (p in _SEEDS, p)):
        seed = _SEEDS.get(
            part, "torch.manual_seed(N)" if part.startswith("rng/torch") else "its manual_seed(N)"
        )
        found.append(f"{seed}: {part} differs between undisturbed runs")
    varies, on_gpu = bool(parts) or baseline.losses != repeat.losses, facts.get("device", "cpu") != "cpu"
    if on_gpu:
        found += [f"{name}={to}: {why}" for name, (to, why) in _GPU_SETTINGS.items() if name not in facts]
        if facts.get("cudnn_benchmark") == "True":
            found.append("torch.backends.cudnn.benchmark = False: a new process may choose other kernels")
    if (on_gpu or varies) and facts.get("deterministic") != "True":
        found.append("torch.use_deterministic_algorithms(True): some kernels add in a varying order")
    if varies and not facts.get("PYTHONHASHSEED", "").isdecimal():
        found.append("PYTHONHASHSEED=0: the order of a set of strings differs between processes")
    return found


def plan_notes(combinations: Iterable[Combination], rehearsals: Collection[Rehearsal]) -> list[str]:
    """Return a plan's notes on the combinations that no rehearsal vouches for. `rehearsals`: oldest first."""
    notes, remedy = [], "run `gridctl rehearse --nodes HOSTLIST` on idle nodes"
    for wanted in dict.fromkeys(combinations):
        ended = [r for r in rehearsals if wanted in r.combinations and r.state in ("passed", "failed")]
        passed = [rehearsal for rehearsal in ended if rehearsal.state == "passed"]
        if ended and ended[-1].state == "failed":
            notes.append(f"the last rehearsal with {wanted} failed: see `gridctl rehearsals {ended[-1].id}`")
        elif not passed:
            notes.append(f"no passing rehearsal with {wanted}: {remedy}")
        elif wanted.gpu_model and not (wanted.driver and wanted.nccl):
            notes.append(f"cannot tell whether {passed[-1].id} ran with the same versions: {wanted}")
        elif all(rehearsal.local for rehearsal in passed):
            notes.append(f"{wanted} has passed a rehearsal on one machine only: {remedy}")
    return notes
