"""Diagnose logs, tool output and telemetry: one layer per module, the most severe diagnosis first.

A layer is a function of all inputs (`InputText`), which `input/normalise.py` has cleaned. It marks the lines
that it understands, and what no layer marks is reported as `missing_data`. No layer raises because of an
input's content.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from gridctl.diagnose.adhoc.progress import progress
from gridctl.diagnose.adhoc.replicas import replicas
from gridctl.diagnose.adhoc.resume import resume
from gridctl.diagnose.adhoc.serials import spares
from gridctl.diagnose.fleet import fleet
from gridctl.diagnose.hardware import devices
from gridctl.diagnose.host.bmc import bmc
from gridctl.diagnose.host.drives import drives
from gridctl.diagnose.host.nic import nic
from gridctl.diagnose.host.rdma import rdma
from gridctl.diagnose.input.json_docs import oversized_documents
from gridctl.diagnose.input.normalise import normalised
from gridctl.diagnose.input.text import Sifted
from gridctl.diagnose.job.checkpoint_content import checkpoint_facts
from gridctl.diagnose.job.checkpoint_files import checkpoint_files
from gridctl.diagnose.job.cuda_log import cuda_log
from gridctl.diagnose.job.dumps import compare_dumps
from gridctl.diagnose.job.endings import endings
from gridctl.diagnose.job.first_failure import STOPS, first_failure
from gridctl.diagnose.job.flight_recorder import flight_recorder
from gridctl.diagnose.job.nccl import nccl
from gridctl.diagnose.job.py_spy import py_spy
from gridctl.diagnose.job.start_up import start_up
from gridctl.diagnose.job.torch_log import torch_log
from gridctl.diagnose.job.transport import transport
from gridctl.diagnose.kubernetes.health import kubernetes
from gridctl.diagnose.overrule import overruled, with_hosts
from gridctl.diagnose.slurm.accounting import slurm_jobs
from gridctl.diagnose.slurm.events import slurm_events
from gridctl.diagnose.slurm.states import slurm, unexplained_nodes
from gridctl.diagnose.slurm.stepd import slurmstepd
from gridctl.diagnose.unread import UNREAD_RULES, first_unread_line, stands_alone, unread_inputs
from gridctl.model.health.diagnosis import Diagnosis, DumpInput, InputText, TraceInput
from gridctl.model.health.findings import SEVERITIES
from gridctl.rules.diagnosis import clean, diagnosis_for_rule
from gridctl.rules.tables import DetectPolicy

#: Only this many diagnoses per rule are kept, the first ones.
_SAME_RULE_MAX = 16_384
#: Rules whose kind `none` answers a question about files or results.
_NOT_ABOUT_HEALTH = ("checkpoint.", "resume.", "spare.", "running.", "trace.")

Layer = Callable[[Sequence[InputText]], Iterable[Diagnosis]]

#: The layers that run after `devices`.
LAYERS: tuple[Layer, ...] = (
    fleet,
    progress,
    spares,
    nccl,
    nic,
    rdma,
    bmc,
    drives,
    torch_log,
    cuda_log,
    endings,
    start_up,
    flight_recorder,
    py_spy,
    transport,
    slurm,
    slurm_events,
    slurmstepd,
    slurm_jobs,
    checkpoint_files,
    checkpoint_facts,
    resume,
    replicas,
    oversized_documents,
)
#: The layers that can diagnose a single line of program output, as the watchdog runs them.
PROGRAM_LAYERS: tuple[Layer, ...] = (nccl, torch_log, cuda_log, endings, slurmstepd)


def diagnose(
    inputs: Sequence[InputText], policy: DetectPolicy | None = None, known: Sequence[Diagnosis] = ()
) -> list[Diagnosis]:
    """Return all diagnoses, the most severe first; equally severe ones in the order of the layers.

    `policy` includes the site's Xid overrides; the default is the built-in policy.
    `known`: what others have found in running jobs and in traces.
    """
    sifted: list[Sifted] = []
    dumps = [(one.name, one.dump) for one in inputs if isinstance(one, DumpInput)]
    texts = [one for one in inputs if not isinstance(one, DumpInput | TraceInput)]
    cleaned = [normalised(input_text, len(texts), stands_alone) for input_text in texts]
    found = [*known, *devices(cleaned, policy, sifted), *compare_dumps(dumps)]
    found += [diagnosis for layer in LAYERS for diagnosis in _first_of_each_rule(layer(sifted))]
    found = first_failure(sifted, [*found, *kubernetes(sifted, policy)])
    found = [*_first_of_each_rule(unread_inputs(sifted, found)), *found]
    found = _without_all_clears([*found, *unexplained_nodes(found)])
    found = overruled([with_hosts(one) for one in found])
    if not found:
        names = ", ".join(input_text.name for input_text in inputs) or "no input"
        found = [diagnosis_for_rule("nothing-understood", [f"nothing to judge in {names}"])]
    return sorted(found, key=lambda diagnosis: -SEVERITIES.index(diagnosis.severity))


def _without_all_clears(found: list[Diagnosis]) -> list[Diagnosis]:
    """Drop the verdicts of health if a fault, or input that was not read, may contradict them."""
    cleared = [one for one in found if one.kind == "none" and not one.why.rule.startswith(_NOT_ABOUT_HEALTH)]
    unread = next((one for one in found if one.why.rule in UNREAD_RULES), None)
    if not cleared or (unread is None and all(map(_is_calm, found))):
        return found
    if all(_is_calm(one) or one.why.rule in UNREAD_RULES for one in found):
        errors = [one for one in found if one.why.rule in UNREAD_RULES and one.severity != "info"]
        cleared = [one for one in cleared if not _is_known_stop(one, errors)]
    if unread is not None and cleared:
        unread.why.evidence.insert(
            -1, clean(f"what was understood shows no fault: {cleared[0].why.evidence[0]}")
        )
    return [one for one in found if one not in cleared]


def _is_known_stop(one: Diagnosis, unread_errors: Sequence[Diagnosis]) -> bool:
    """Return whether it says how a job was stopped, and no unread error may be the reason for that."""
    if one.why.rule == "job.preempted":  # no fault brings that about
        return True
    if one.why.rule not in STOPS or (stop := one.first_failure) is None or stop.line is None:
        return False
    events = [event for error in unread_errors for event in error.events]
    return all(event.get("file") == stop.file and first_unread_line(event) > stop.line for event in events)


def _is_calm(diagnosis: Diagnosis) -> bool:
    return diagnosis.severity == "info" and diagnosis.why.rule != "slurm.unexplained"


def _first_of_each_rule(diagnoses: Iterable[Diagnosis]) -> Iterator[Diagnosis]:
    """Limit the diagnoses per rule: some layers yield one per document, and there may be millions."""
    counts: dict[str, int] = {}
    for diagnosis in diagnoses:
        count = counts[diagnosis.why.rule] = counts.get(diagnosis.why.rule, 0) + 1
        if count <= _SAME_RULE_MAX:
            yield diagnosis
