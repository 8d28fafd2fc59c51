"""A job with loader workers ends with torchrun's weights, whenever its ranks are killed."""

import contextlib
import os
import random
import signal
import time

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import COMMAND, SESSION, TRAINER, Training
from support.fleets.snapshot_steps import wait_for_slots
from support.marks import in_rotation

KILLS = 17
_SHUFFLED = """from torch.utils.data import DataLoader, RandomSampler
    from gridctl.demo.record import samples
    order = RandomSampler(samples(), num_samples=10**5, generator=torch.Generator().manual_seed(rank))
    text = DataLoader(order.data_source, 8, sampler=order, num_workers=1)"""
#: The script, its arguments, and the change that gives its loader a worker.
JOBS = {
    "trainer": (TRAINER, (), ("use_cpu=True,", "use_cpu=True, dataloader_num_workers=1,")),
    "lightning": (
        TRAINER.with_name("train_lightning.py"),
        (),
        ("shuffle=True", "shuffle=True, num_workers=1"),
    ),
    "fsdp2": (SESSION, ("--fsdp",), ("text = Text(options.seed * 1000 + rank)", _SHUFFLED)),
}


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("job", "level"), in_rotation(*((j, v) for j in JOBS for v in ("live", "checkpoint")))
)
def test_kills_in_every_phase_and_in_recoveries_change_no_weight(machine, tmp_path, job, level) -> None:
    original, arguments, (old, new) = JOBS[job]
    assert old in original.read_text()
    # The digest "other" has the loader's position, which a session without an agent does not follow.
    text = original.read_text().replace(old, new).replace("dumps(proof)", 'dumps(proof | {"other": ""})')
    (script := tmp_path / "with_worker.py").write_text(text)
    chance = random.Random(f"{job} {level}")
    training = Training(machine.folder, script, 2)
    flags = ("--nproc-per-node=2", f"--protect={level}", "--keep-warm")
    launcher = machine.launch(*flags, command=(*COMMAND, *arguments))
    training.advances()
    kills = 0
    while kills < KILLS:
        training.advances(wait_for_slots(machine) + 2)
        time.sleep(chance.random() / 10)  # to reach any phase of a step
        before = {training.pid(0), training.pid(1)}
        os.kill(training.pid(chance.randrange(2)), signal.SIGKILL)
        kills += 1
        if chance.random() < 0.25:
            time.sleep(chance.uniform(0.2, 1.5))  # to reach any phase of the recovery
            kills += kill_any_rank(machine, chance)
        wait_for("a new process", lambda before=before: {training.pid(0), training.pid(1)} != before)
        training.advances(3)
    training.stop_soon()
    assert launcher.status() == 0
    assert "later losses may differ" not in launcher.log
    training.check_against_torchrun(machine.folder / "reference", *arguments)


def kill_any_rank(machine, chance) -> bool:
    """Return whether one was there to be killed."""
    ranks = machine.data("jobs", "train")["ranks"]
    if pids := [rank["pid"] for rank in ranks if rank["state"] in ("training", "standing")]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(chance.choice(pids), signal.SIGKILL)
            return True
    return False
