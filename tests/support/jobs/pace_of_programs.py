"""A `sitecustomize` for a program whose script cannot be changed: its steps wait while ./slow exists."""

import importlib.machinery
import os
import sys
import time

#: gloo's destructor can deadlock when a script drops its DDP after the group, also without gridctl.
_kept_groups = set()


def _after_step(*_) -> None:
    _kept_groups.add(sys.modules["torch.distributed"].group.WORLD)
    time.sleep(0.3 * os.path.exists("slow"))


class _AtFirstImport:
    is_paced = False

    def find_spec(self, name, *_):
        if name == "transformers" and not self.is_paced:
            self.is_paced = True
            import without_vision_ops  # noqa: F401
            from torch.optim.optimizer import register_optimizer_step_post_hook

            register_optimizer_step_post_hook(_after_step)
        if name == "torchaudio":  # PyPI's does not load beside a CPU build of torch, and no text needs it
            return importlib.machinery.ModuleSpec(name, None, is_package=True)
        return None


sys.meta_path.insert(0, _AtFirstImport())
