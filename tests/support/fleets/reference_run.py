"""Run a job under plain torchrun, for the losses and the state that gridctl must reproduce.

On a busy machine, torch may abort or hang while Python ends, if the script has not destroyed its process
group (pytorch/pytorch#190489). That says nothing of gridctl, so such a run is repeated.
"""

import shutil
import subprocess
from pathlib import Path

from support.fleets.agents import DEADLINE_S

_ATTEMPTS_MAX = 3


def run_to_a_clean_end(words: list[str], folder: Path, environ: dict[str, str]) -> None:
    """Run torchrun's line until it exits with 0. A failure before the end of training is not repeated."""
    files_before = set(folder.rglob("*"))
    for _ in range(_ATTEMPTS_MAX):
        _remove(set(folder.rglob("*")) - files_before)
        status, errors = _run(words, folder, environ)
        if status == 0 or not _has_trained(folder):
            break
    assert status == 0, errors


def _run(words: list[str], folder: Path, environ: dict[str, str]) -> tuple[int, str]:
    with subprocess.Popen(
        words, cwd=folder, env=environ, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as torchrun:
        try:
            while True:
                had_trained = _has_trained(folder)
                try:
                    _, errors = torchrun.communicate(timeout=DEADLINE_S)
                except subprocess.TimeoutExpired:
                    if had_trained:
                        torchrun.terminate()
                else:
                    return torchrun.returncode, errors
        finally:
            torchrun.terminate()  # so that it ends its ranks when the test times out


def _has_trained(folder: Path) -> bool:
    return any(folder.glob("out/digests-*.json"))


def _remove(paths: set[Path]) -> None:
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
