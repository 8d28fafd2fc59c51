"""The Trainer example, resumed by Trainer itself. usage: resumed_trainer.py FOLDER [CHECKPOINT]

Without a checkpoint, it writes one in the middle of its second epoch and stops.
"""

import runpy
import sys
from pathlib import Path

import transformers

checkpoint, train = sys.argv.pop() if sys.argv[2:] else None, transformers.Trainer.train


class SaveAndStop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        args.save_only_model = False
        control.should_save = control.should_training_stop = state.global_step == 10


def resume(trainer):
    if checkpoint is None:
        trainer.add_callback(SaveAndStop())
    return train(trainer, checkpoint)


transformers.Trainer.train = resume
runpy.run_path(str(Path(__file__).parents[3] / "docs/examples/train_trainer.py"), run_name="__main__")
