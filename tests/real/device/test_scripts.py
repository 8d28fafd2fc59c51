"""Users' scripts on GPUs write the same with a swap, a kill, a standby or a restore as without gridctl."""

from contextlib import closing
from statistics import median

import pytest

from support.fleets.command_line import data, gridctl
from support.fleets.forkserver import JOBS
from support.fleets.gpu_fleet import GpuScriptFleet
from support.fleets.scripts import YES, Script, script

pytestmark = pytest.mark.device
DDP, FSDP = (Script(JOBS / "gpu_loop.py", (kind,)) for kind in ("ddp", "fsdp"))
LIGHTNING = Script(JOBS / "gpu_lightning.py", auto=True)


@pytest.fixture(scope="module")
def fleet(gpus):
    with closing(GpuScriptFleet(gpus)) as made:
        yield made


@pytest.mark.rotating
@pytest.mark.parametrize("which", [LIGHTNING, DDP], ids=str)
def test_rank_0_leaves_and_another_is_killed_while_the_job_evaluates(fleet, which):
    with script(fleet, which) as it:
        it.swap(rank=0, phase=3)
        it.recover(rank=2, moment="collective", phase=6, node=4)
        it.assert_identical(repeats=True)


@pytest.mark.rotating
@pytest.mark.parametrize("which", [DDP, FSDP, LIGHTNING], ids=str)
def test_a_standby_takes_over(fleet, which):
    with script(fleet, which) as it:
        it.fail_over(rank=1, phase=0)
        it.assert_identical()


@pytest.mark.rotating
@pytest.mark.parametrize("which", [FSDP, DDP, LIGHTNING], ids=str)
def test_the_job_resumes_from_a_checkpoint(fleet, which):
    with script(fleet, which) as it:
        it.restore()
        it.assert_continued()


@pytest.mark.rotating
def test_no_proof_runs_beside_a_job_that_talks_to_a_vllm_server(fleet, tmp_path):
    client = "module = sys.modules['vllm_client'] = type(sys)('vllm_client')\n"
    client += "module.VLLMClient = type('VLLMClient', (), {})\n"
    client += "client = module.VLLMClient()\n"
    (path := tmp_path / "train.py").write_text(
        DDP.path.read_text().replace("session = ", f"{client}session = ")
    )
    with script(fleet, Script(path, DDP.args, world=2)) as it:
        it.spare()
        it.run.pace(0.2)
        it.run.limit(10**6)
        done = gridctl(it.home.state, "prove", it.run.name, *YES, expect=3)
        assert "vLLM has connections of its own" in done.stderr
        assert data(it.home.state, "sql", "SELECT * FROM proofs") == []


@pytest.mark.rotating
def test_a_rank_with_side_streams_moves(fleet):
    with script(fleet, Script(JOBS / "gpu_side_stream.py")) as it:
        it.swap(rank=1)
        it.assert_identical()


@pytest.mark.rotating
def test_recovery_adds_few_waits_for_the_device_to_a_step(fleet, gpus):
    gpus.need_simulation()

    def waits(run):
        return median(map(int, (run.folder / "out/waits-0.log").read_text().split()))

    with script(fleet, Script(JOBS / "counted_waits.py", auto=True, world=2)) as it:
        it.assert_identical()
        # One before the update, up to four for the slot, and one for each collective of Trainer's logging.
        assert waits(it.run) - waits(fleet.runs[-1]) <= 7
