"""Run a script under the real loop watcher, without an agent: its saves go to files.

Each run is a fork of one process that has imported torch, and so takes a fraction of a second.
"""

import contextlib
import multiprocessing
import os
import pickle
import sys
from pathlib import Path
from typing import NamedTuple

WARM_UP_STEPS = 4
#: The watcher must take this code for its own, and not for the script's.
_IN_PLACE_OF_AGENT = """
def start(self, *args):
    init(self, *args)
    self._follow_script()

def end_step(self, loss=None):
    state, runtime = self.state, self.runtime
    state.variables.step_ended(looks=False)
    runtime.step += 1
    ended.append(runtime.step)
    if load and len(ended) == WARM_UP_STEPS:
        step, entries = pickle.loads(load.read_bytes())
        state.poison()
        install_copy(state, entries, self.feeds.reopen, with_start=True)
        runtime.resuming = True
        try:
            runtime.take_over(step)
        finally:
            runtime.resuming = False
        said.extend(one.text for one in state.checks.differences)
        said.extend(self.feeds.findings().differs)
    elif not load:
        state.variables.look_closely()
        entries = {one.name: copied(one) for one in partial.saved_inventory(state)}
        if not state.variables.stuck:
            (folder / f"{runtime.step}.save").write_bytes(pickle.dumps((runtime.step, entries)))

def copied(entry):
    return entry if isinstance(entry.data, bytes) else replace(entry, data=entry.data.detach().clone())
"""


class Run(NamedTuple):
    result: object  #: the script's variable of that name
    refusal: str
    said: list[str]  #: what a load has found to differ


def run(text: str, folder: Path, *, load: Path | None = None, is_watched: bool = True) -> Run:
    """Run a script. Unless it loads a save, it leaves one in the folder after each step."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch._dynamo", "gridagent.train.frameworks.plain_loop", __name__])
    outcome = folder / "outcome"
    outcome.unlink(missing_ok=True)
    process = context.Process(target=_run, args=(text, folder, load, is_watched))
    process.start()
    process.join()
    assert outcome.exists(), f"the script has ended with {process.exitcode}"
    return pickle.loads(outcome.read_bytes())


def saves_in(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.save"), key=lambda path: int(path.stem))


def _run(text, folder, load, is_watched):
    from dataclasses import replace

    import torch

    from gridagent.train.checkpoint.loading import install_copy
    from gridagent.train.frameworks import plain_loop
    from gridagent.train.loaders import worker_rng
    from gridagent.train.transport import partial
    from gridagent.train.watcher import loop_session

    torch.set_num_threads(1)
    worker_rng.install()
    multiprocessing.set_start_method("fork", force=True)
    os.chdir(folder)
    os.environ["GRIDAGENT_LEVEL"] = "checkpoint"
    session = loop_session.LoopSession
    refusals, said = [], []
    agent = {"__name__": "gridagent.stand_in", "init": session.__init__, "ended": [], "said": said}
    agent |= {"load": load, "folder": folder, "pickle": pickle, "WARM_UP_STEPS": WARM_UP_STEPS}
    agent |= {"install_copy": install_copy, "partial": partial, "replace": replace}
    exec(_IN_PLACE_OF_AGENT, agent)
    session.__init__, session.end_step = agent["start"], agent["end_step"]
    plain_loop.tell_runner = lambda refusal: refusals.append(refusal)
    if is_watched:
        plain_loop.LoopWatcher().install()
    (path := folder / "train.py").write_text(text)
    script = vars(sys.modules.setdefault("__main__", type(sys)("__main__")))
    script.clear()
    script |= {"__name__": "__main__", "__file__": str(path)}
    with contextlib.redirect_stdout(sys.stderr):
        exec(compile(text, str(path), "exec"), script)
    (folder / "outcome").write_bytes(pickle.dumps(Run(script["result"], "".join(refusals), said)))
