"""`gridctl logs -f` beside a test."""

import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from support.fleets.command_line import COMMAND, DEADLINE_S, environment, gridctl
from support.fleets.swap_fleet import wait_for


@contextmanager
def followed_logs(home: Path, job: str, rank: int) -> Iterator[Callable[[], str]]:
    """Yield a reader of what was printed. The job must end in the block: then so must the follower, having
    printed what a later reader gets."""
    words = ["logs", job, f"--rank={rank}"]
    with tempfile.NamedTemporaryFile() as file:
        read = Path(file.name).read_text
        with subprocess.Popen([*COMMAND, *words, "-f"], env=environment(home), stdout=file) as follower:
            try:
                wait_for("the follower prints", lambda: read() or follower.poll() is not None)
                yield read
                assert follower.wait(DEADLINE_S) == 0
            finally:
                follower.kill()
                print(read())
        assert sorted(read().splitlines()) == sorted(gridctl(home, *words).stdout.splitlines())
