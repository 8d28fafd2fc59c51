"""Public programs that train from a file of settings, unchanged. They fill a table of the reference."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from support.fleets.agents import free_port, wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import AGREED, Workstation, swap_live, workstation

pytestmark = [pytest.mark.rotating, pytest.mark.timeout(1800)]

TRAINER = {
    "output_dir": "out",
    "use_cpu": True,
    "bf16": False,
    "max_steps": 1000,
    "per_device_train_batch_size": 2,
    "learning_rate": 1e-3,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "model_name_or_path": "model",
}


class Program(NamedTuple):
    command: str
    packages: str  #: a folder of the Makefile's
    settings: dict
    without_gridctl: str  #: the line for two ranks
    variables: dict[str, str] = {}


PROGRAMS = {
    "trl": Program(
        "trl sft --config lm.yaml",
        "public",
        {**TRAINER, "dataset_name": "data", "max_length": 32, "dtype": "float32"},
        "trl sft --config lm.yaml --nproc_per_node 2 --master_port $MASTER_PORT",
    ),
    "llamafactory": Program(
        "llamafactory-cli train lm.yaml",
        "releases/llamafactory",
        {
            **TRAINER,
            "stage": "pt",
            "do_train": True,
            "finetuning_type": "full",
            "dataset": "texts",
            "dataset_dir": ".",
            "cutoff_len": 16,
            "overwrite_output_dir": True,
        },
        "NNODES=1 NPROC_PER_NODE=2 llamafactory-cli train lm.yaml",
        {"FORCE_TORCHRUN": "1", "NPROC_PER_NODE": "1", "NNODES": "2"},  # as with several GPUs
    ),
}


def prepare(folder: Path, program: Program) -> dict[str, str]:
    """Write a tiny model, its data and the settings, and return the program's variables."""
    import transformers

    transformers.set_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    words = "the a node rank step spare loss trains moves waits and of on".split()
    texts = [" ".join(random.choices(words, k=random.randint(4, 9))) for _ in range(120)]
    tokenizer = transformers.GPT2Tokenizer().train_new_from_iterator(texts, 300)
    config = transformers.LlamaConfig(**sizes, vocab_size=len(tokenizer), attention_dropout=0.1)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    (folder / "data").mkdir()
    (folder / "data/train.jsonl").write_text("".join(f"{json.dumps({'text': text})}\n" for text in texts))
    listed = {"texts": {"file_name": "data/train.jsonl", "columns": {"prompt": "text"}}}
    (folder / "dataset_info.json").write_text(json.dumps(listed))
    (folder / "lm.yaml").write_text(json.dumps(program.settings))
    shutil.copy(JOBS / "pace_of_programs.py", folder / "sitecustomize.py")
    packages = [Path(sys.prefix) / name for name in (program.packages, "public")]
    path = [*(f"{one}/bin" for one in packages), str(Path(sys.executable).parent), os.environ["PATH"]]
    return program.variables | {
        "PYTHONPATH": ":".join(map(str, [folder, *packages, JOBS])),
        "PATH": ":".join(path),
        "HF_HUB_OFFLINE": "1",
    }


def ranks_after(machine: Workstation, steps: int) -> list[dict]:
    """Wait until both ranks have got that much further, and return them."""

    def ranks() -> list[dict]:
        found = (machine.data("jobs", "lm") or {}).get("ranks", [])
        return found if len(found) == 2 and all(rank["step"] for rank in found) else []

    wanted = wait_for("it trains", ranks)[0]["step"] + steps
    return wait_for(f"step {wanted}", lambda: (now := ranks()) and now[0]["step"] >= wanted and now)


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_swap_a_preemption_and_a_restart_leave_the_same_model(name, tmp_path, record_property) -> None:
    program = PROGRAMS[name]
    command = tuple(program.command.split())
    for column in ("restart", "swap", "preemption"):
        record_property("launchers", json.dumps({"row": f"`{' '.join(command[:2])}`", "column": column}))
    if not (Path(sys.prefix) / program.packages).exists():
        pytest.skip(f"make .venv/{program.packages}")
    with workstation(tmp_path / "project") as machine:
        machine.environ |= prepare(machine.folder, program)
        bare = {**machine.environ, "MASTER_PORT": str(free_port())}
        subprocess.run(["sh", "-c", program.without_gridctl], cwd=machine.folder, env=bare, check=True)
        (machine.folder / "out").rename(tmp_path / "reference")
        (slow := machine.folder / "slow").touch()
        flags = ("--job=lm", "--nnodes=2", "--spares=1")

        nodes = [machine.node(rank, *flags, command=command) for rank in range(3)]
        before = ranks_after(machine, 10)
        swap_live(machine, before[1]["node"])
        assert ranks_after(machine, 10)[0]["session"] == before[0]["session"]
        for node in nodes:
            node.process.send_signal(signal.SIGTERM)
        assert 75 in [node.status() for node in nodes]

        nodes = [machine.node(rank, *flags, command=command) for rank in range(3)]
        assert ranks_after(machine, 0)[0]["step"] >= before[0]["step"] + 10
        machine.do("recover", "apply", machine.data("recover", "restart", "lm")["id"], *AGREED)
        ranks_after(machine, 5)
        slow.unlink()
        assert [node.status() for node in nodes] == [0, 0, 0]
        trained, undisturbed = machine.folder / "out", tmp_path / "reference"
        assert (trained / "model.safetensors").read_bytes() == (
            undisturbed / "model.safetensors"
        ).read_bytes()
