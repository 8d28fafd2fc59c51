"""The Trainer example, on a transformers that has changed. usage: other_release.py FOLDER number|method

It resumes from its own checkpoints, as a script must that can only be restarted.
"""

import importlib.machinery
import runpy
import sys
from pathlib import Path

change = sys.argv.pop()
read = importlib.machinery.SourceFileLoader.get_code


def get_code(loader, name):
    if change == "method" and name == "transformers.trainer":
        text = Path(loader.path).read_text().replace("_maybe_log_save_evaluate", "_after_a_step")
        return compile(text, loader.path, "exec")
    return read(loader, name)


importlib.machinery.SourceFileLoader.get_code = get_code
import transformers  # noqa: E402

train = transformers.Trainer.train
sys.modules["transformers"].__version__ = "5.999.0"
if change == "method":
    init = transformers.Trainer.__init__

    def saving_all(self, model, arguments, **more):
        arguments.save_only_model, arguments.save_steps = False, 7
        init(self, model, arguments, **more)

    transformers.Trainer.__init__ = saving_all
    saved = Path(sys.argv[1]).glob("checkpoints/checkpoint-*/trainer_state.json")
    newest = max((int(path.parent.name.rpartition("-")[2]) for path in saved), default=0)
    resume = f"{sys.argv[1]}/checkpoints/checkpoint-{newest}" if newest else None
    transformers.Trainer.train = lambda self: train(self, resume)
runpy.run_path(str(Path(__file__).parents[3] / "docs/examples/train_trainer.py"), run_name="__main__")
