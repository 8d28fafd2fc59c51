"""A torchtitan job loses a rank in every way, and logs and saves what it does without gridctl."""

import json
import random
from contextlib import closing, contextmanager
from dataclasses import replace
from importlib.util import find_spec

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.utils._pytree import keystr, tree_leaves_with_path

from gridagent.wire import Cadence
from support.fleets.fleet import Job
from support.fleets.forkserver import JOBS, TRAINING
from support.fleets.scripts import RESTARTS, UNATTENDED, Script, ScriptFleet, end, script, written

pytestmark = [
    pytest.mark.rotating,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        not find_spec("torchtitan"), reason="torchtitan is missing: `make matrix` installs it"
    ),
]
WORDS = [f"w{number}" for number in range(200)]
#: Of TensorBoard's scalars, those that do not measure time or memory.
SCALARS = ("loss_metrics/global_avg_loss", "grad_norm", "lr", "n_tokens_seen", "validation_metrics/loss")


class TitanFleet(ScriptFleet):
    def __init__(self):
        super().__init__((*TRAINING, "datasets", "triton", "tyro", "torch.utils.tensorboard"))
        self.dumps = {}

    def control(self, script):
        if script not in self.controls:
            super().control(script)
            self.dumps[script] = dumped(self.runs[-1])
        return self.controls[script]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HOME", str(tmp_path_factory.mktemp("huggingface")))
        patch.setenv("HF_HUB_OFFLINE", "1")
        with closing(TitanFleet()) as made:
            yield made


@pytest.fixture(scope="module")
def titan(tmp_path_factory):
    """Make a tokenizer and a data set so small that the job reads it several times."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    assets, rng = tmp_path_factory.mktemp("assets"), random.Random(0)
    for name in ("tokenizer", "text"):
        (assets / name).mkdir()
    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(assets / "tokenizer/tokenizer.json"))
    texts = (" ".join(rng.choices(WORDS, k=rng.randint(5, 60))) for _ in range(20))
    (assets / "text/train.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    # The data set "c4" streams the configuration "en".
    (assets / "text/README.md").write_text(
        "---\nconfigs:\n- config_name: en\n  data_files: train.jsonl\n---\n"
    )

    def make(args="", entry="stock", world=2):
        return Script(JOBS / "titan.py", (str(assets), entry, *args.split()), entry == "stock", world)

    return make


def dumped(run):
    """Return TensorBoard's events in the order of steps, and the tensors of torchtitan's checkpoints."""
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    dump = run.folder / "dump"
    events = [event for path in dump.rglob("events.*") for event in LegacyEventFileLoader(str(path)).Load()]
    values = [
        (event.step, value.tag, value.simple_value) for event in events for value in event.summary.value
    ]
    saved = {}
    for folder in dump.glob("checkpoint/*"):
        dcp_to_torch_save(folder, dump / "whole.pt")
        leaves = tree_leaves_with_path(torch.load(dump / "whole.pt", weights_only=False))
        saved |= {
            (folder.name, keystr(k)): hash(v.numpy().tobytes()) for k, v in leaves if torch.is_tensor(v)
        }
    return sorted(value for value in values if value[1] in SCALARS), saved


@contextmanager
def compared(fleet, which, *, repeats=False):
    with script(fleet, which) as it:
        yield it
        it.assert_identical(repeats=repeats)
        (events, saved), (control_events, control_saved) = dumped(it.run), fleet.dumps[which]
        assert len(control_events) > 50
        assert (sorted(set(events)) if repeats else events) == control_events
        assert saved == control_saved != {}


@pytest.fixture
def supports(record_property):
    def note(column, text=""):
        cell = {"row": "torchtitan", "column": column, "lines": 0, "note": text}
        record_property("support", json.dumps(cell))

    return note


def test_rank_0_leaves_and_then_rank_1_just_before_a_validation(fleet, titan, supports):
    supports("swap")
    debug_model = "--model.flavor debugmodel --training.mixed_precision_param float32"  # bfloat16 is slow
    debug_model += " --training.steps 110"
    with compared(fleet, titan(debug_model)) as it:
        it.swap(rank=0, phase=3)
        it.swap(rank=1, phase=0, node=4)


@pytest.mark.parametrize(("moment", "phase"), [("step", 0), ("collective", 6), ("tail", 6), ("step", 3)])
def test_a_standby_takes_over(fleet, titan, supports, moment, phase):
    """Rank 0 dies after a save and a validation, within the save, just before it, and far from it."""
    supports("standby")
    with compared(fleet, titan(), repeats=moment == "collective") as it:
        it.fail_over(rank=0, moment=moment, phase=phase)


@pytest.mark.parametrize(("moment", "phase"), [("step", 1), ("collective", 6)])
def test_the_job_rolls_back_to_a_snapshot(fleet, titan, supports, moment, phase):
    supports("kill")
    with compared(fleet, titan(), repeats=True) as it:
        it.spare()
        it.do(runbook="replicate", cadence=Cadence(4))
        it.strike(1, moment, phase)
        it.wait_stalled()
        it.do(runbook="recover-rank", source="memory")


def test_the_job_resumes_from_a_checkpoint(fleet, titan, supports):
    supports("checkpoint")
    with script(fleet, titan()) as it:
        it.restore()
        it.assert_continued()


def test_the_job_is_restarted_in_place(fleet, titan, supports):
    supports("restart")
    with script(fleet, replace(titan("--checkpoint.interval 1000"), options=RESTARTS), UNATTENDED) as it:
        it.restart()


def test_the_entry_point_serves_a_stream_with_accumulation(fleet, titan):
    args = "--training.dataset c4 --training.global_batch_size 8 --metrics.log_freq 2"
    with compared(fleet, titan(args, entry="example")) as it:
        it.swap(rank=0, phase=3)


@pytest.mark.parametrize("degree", ["data_parallel_replicate", "tensor_parallel", "pipeline_parallel"])
def test_other_parallelisms_lose_a_rank_in_both_ways(fleet, titan, degree):
    with compared(fleet, titan(f"--parallelism.{degree}_degree 2 --training.steps 80")) as it:
        it.swap(rank=1, phase=3)
        it.spare(node=4)
        it.do(runbook="standby-add", rank=0)
        it.strike(0)
        it.wait_recovered(epoch=2)


def test_saving_in_the_background_warns_and_trains_on(fleet, titan):
    which = titan("--checkpoint.async_mode async --training.steps 3")
    job = Job(str(which.path), which.args, which.world, script="steered.py", options=("--framework",))
    run = fleet.start(job, hold=10)
    end(run)
    assert "without handover: a rank could leave while it saves in the background" in run.logs()
    assert written(run) == fleet.control(which)
