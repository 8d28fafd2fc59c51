"""Keep a process that does not hold its rank from reporting to a tracker, and from publishing anything.

Such a process runs the script from its first line: its steps have false losses, and its model is untrained.
The job has had the true effects of that code already. So these calls are left out, and a run that the script
opens meanwhile is opened once the process holds its rank. `calls.py` lists the calls.
"""

from __future__ import annotations

import functools
import importlib
import sys

from gridagent.inject.import_watch import ImportWatch

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType

#: The modules that have a row in `calls.py`, which is imported only once the script imports one.
LIBRARIES = (
    *("wandb", "mlflow.tracking.client", "mlflow.models.model", "mlflow.tracking._model_registry.fluent"),
    *("torch.utils.tensorboard.writer", "tensorboardX.writer"),
    *("huggingface_hub.hf_api", "huggingface_hub._commit_scheduler"),
    *("boto3.s3.transfer", "boto3.s3.inject", "botocore.client"),
    *("google.cloud.storage.blob", "azure.storage.blob"),
)
#: Likewise, but their calls are left out only after a skipped training run.
CLIENTS = ("requests.sessions", "httpx", "urllib.request", "smtplib")
#: How long a process that ends at once waits for its trackers.
_FLUSH_S = 5.0


class EffectGuard:
    """Whether the process's effects are held, and what waits for their release. One per process."""

    def __init__(self) -> None:
        self.held = False
        self.was_held = False  #: so another process has had this rank before
        self.is_between_runs = False  #: it has skipped a training run, and not begun the next
        #: What to do on release, and when the process ends at once, by the run for which it is done.
        self.on_release: dict[object, Callable[[], object]] = {}
        self.on_exit: dict[object, Callable[[], object]] = {}
        self._watched: set[str] = set()

    def watch(self, names: tuple[str, ...] = LIBRARIES) -> None:
        """Patch these modules, now or when the script imports them."""
        if not (new := [name for name in names if name not in self._watched]):
            return
        self._watched.update(new)
        imports = ImportWatch()
        sys.meta_path.insert(0, imports)
        for name in new:
            imports.when_loaded(name, functools.partial(_patch, name))

    def hold(self, *, is_between_runs: bool) -> None:
        """Leave the listed calls out from now on."""
        self.held = True
        self.was_held = True
        self.is_between_runs = is_between_runs
        self.watch()
        if is_between_runs:
            self.watch(CLIENTS)

    def release(self) -> None:
        """Let all calls through, and open the runs that the script has not closed meanwhile. Never raises."""
        self.held = False
        self.is_between_runs = False
        while self.on_release:
            _try("a tracker's run could not be continued", self.on_release.pop(next(iter(self.on_release))))

    def flush(self) -> None:
        """Have the trackers write what they have buffered, before an exit that skips their own handlers."""
        import threading

        def flush_all() -> None:
            for flush in reversed(list(self.on_exit.values())):
                _try("a tracker may lack its last points", flush)

        if self.on_exit:
            flushing = threading.Thread(target=flush_all, name="gridagent-trackers", daemon=True)
            flushing.start()
            flushing.join(_FLUSH_S)


def _patch(name: str, module: ModuleType) -> None:
    def patch() -> None:
        importlib.import_module(".calls", __package__).patch(name, module)

    _try(f"gridagent cannot hold back the calls of {name}", patch)


def _try(failure: str, action: Callable[[], object]) -> None:
    """The script has not asked for this here, so it must neither fail nor draw the script's numbers."""
    import random

    state = random.getstate()
    try:
        action()
    except Exception as error:
        from gridagent.inject.report import one_line, say

        say(f"{failure} ({one_line(error)}); training continues")
    finally:
        random.setstate(state)


EFFECT_GUARD = EffectGuard()
