"""Only state that Trainer has not written keeps gridctl from saving for a script."""

import pytest

from gridagent.launcher.site.gridagent_levels.added_state import added_to

OF_TRAINER = """
trainer_state.json model.safetensors model-00001-of-00002.safetensors pytorch_model.bin pytorch_model_fsdp.bin
adapter_model.safetensors optimizer.pt optimizer.bin rank0-of-8-optimizer.pt scheduler.pt scaler.pt
rng_state.pth rng_state_12.pth training_args.bin tokenizer.model schema.json global_step5/states.pt
../best.pt ../ema.log
"""


@pytest.mark.parametrize(
    "added", ["", "ema.pt", "model_ema.safetensors", "queue.npy", "ema/unet", "../ema.pt"]
)
def test_the_files_of_a_script_are_told_from_trainers(tmp_path, added):
    checkpoint = tmp_path / "checkpoint-5"
    for name in f"{OF_TRAINER} {added}".split():
        (checkpoint / name).parent.mkdir(parents=True, exist_ok=True)
        (checkpoint / name).touch()
    assert added_to(str(checkpoint)) == added.removeprefix("../").removesuffix("/unet").split()
