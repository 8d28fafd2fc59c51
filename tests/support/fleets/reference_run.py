"""Run a job under plain torchrun, for the losses and the state that gridctl must reproduce.

On a busy machine, torch may abort or hang while Python ends, if the script has not destroyed its process
group (pytorch/pytorch#190489). That says nothing of gridctl, so such a run is repeated.
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from support.fleets.agents import DEADLINE_S

_ATTEMPTS_MAX = 3
#: These differ between tests or workers. A reference does not get them, so they cannot decide its result.
_WITHHELD = ("PYTEST_", "AWS_", "AZURE_")
_stores: list[Path] = []


@contextlib.contextmanager
def shared_in(store: Path) -> Iterator[None]:
    """Keep the results of `run_reference` in a folder, which other processes may use at the same time."""
    store.mkdir(exist_ok=True)
    _stores.append(store)
    try:
        yield
    finally:
        _stores.pop()


def torchrun_line(ranks: int, arguments: Sequence[str], python: str = sys.executable) -> list[str]:
    torchrun = [python, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    return [*torchrun, f"--nproc-per-node={ranks}", *arguments]


def run_reference(words: list[str], folder: Path, variables: Mapping[str, str]) -> None:
    """Fill the folder as the line would. Within `shared_in`, equal lines, files and variables run once."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(_WITHHELD)}
    environ = {**inherited, **variables}
    if not _stores:
        run_to_a_clean_end(words, folder, environ)
        return
    kept = _stores[-1] / _key(words, folder, environ)
    with kept.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if kept.exists():
            shutil.copytree(kept, folder, dirs_exist_ok=True)
            return
        run_to_a_clean_end(words, folder, environ)
        draft = kept.with_suffix(f".{os.getpid()}")
        shutil.copytree(folder, draft)
        draft.rename(kept)


def _key(words: list[str], folder: Path, environ: dict[str, str]) -> str:
    files = [
        (str(path.relative_to(folder)), path.read_bytes() if path.is_file() else None)
        for path in sorted(folder.rglob("*"))
    ]
    return hashlib.sha256(repr((words, files, sorted(environ.items()))).encode()).hexdigest()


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
