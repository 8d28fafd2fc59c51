"""A job that a release's `gridctl launch` has stopped continues under today's, from the same line."""

import shutil

import pytest

from compatibility.releases import RELEASES, as_users_code, unpack_code
from support.fleets.one_line import Training, workstation
from support.marks import in_rotation

pytestmark = pytest.mark.timeout(900)

#: The first release with `launch` is 0.3.0.
WITH_LAUNCH = RELEASES[RELEASES.index("dc8c3c4d") :]
#: A job of one rank ran at the level `live` in 0.3.0, and would get `checkpoint` if it began today.
JOBS = [(script, ranks) for ranks in (2, 1) for script in ("train", "train_trainer", "train_lightning")]
CASES = [(release, *job) for release in reversed(WITH_LAUNCH) for job in [*JOBS, ("train_plain", 2)]]


@pytest.mark.parametrize(
    ("release", "script", "ranks"),
    [CASES[0], *in_rotation(*CASES[1:])],
)
def test_its_losses_and_final_state_are_torchruns(tmp_path, release, script, ranks):
    installed, modules = unpack_code(release, tmp_path / "installed"), tmp_path / "modules"
    with workstation(tmp_path / "project") as machine:
        machine.environ["PYTHONPATH"] = f"{modules}:{installed}:{installed / 'agent'}"
        training = Training(machine.folder, as_users_code(installed, script, modules), ranks)
        before = machine.launch(f"--nproc-per-node={ranks}")
        training.advances(25)
        before.process.terminate()
        assert before.status() == 75
        assert any(installed.glob("gridctl/launch/__pycache__/*.pyc")), "today's code has run instead"
        shutil.rmtree(installed)

        last_step, logged = training.step(), len(training.rows(0))
        training.stop_soon()
        after = machine.launch(f"--nproc-per-node={ranks}")
        assert after.status() == 0
        assert "it continues its start 1" in after.log
        first_step = training.rows(0)[logged][0]
        if script == "train_plain":  # it goes back to its own last save
            assert 20 <= first_step <= last_step + 1
        elif script == "train_lightning" and (ranks > 1 or release == WITH_LAUNCH[0]):
            # At the level `live`, the hook that logs a step lies after its checkpoint, and so runs again.
            assert first_step == last_step
        else:
            assert first_step == last_step + 1
        training.check_against_torchrun(tmp_path / "reference", PYTHONPATH=str(modules))
