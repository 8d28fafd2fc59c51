"""Host the store at which a job's ranks first meet, so that it outlives rank 0, as under torchrun.

After a restart, rank 0 hosts the next one.
"""

import contextlib
import os
import subprocess
from collections.abc import Iterator

#: It serves until its input ends. The launcher's signals are not meant for it.
_SERVE = """\
import os, signal, sys
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
    signal.signal(number, signal.SIG_IGN)
from torch.distributed import TCPStore
store = TCPStore("localhost", int(sys.argv[1]), is_master=True, wait_for_workers=False)
sys.stdin.read()
os._exit(0)
"""
_NAME = "gridctl-store"


@contextlib.contextmanager
def hosted_store(python: str, port: int) -> Iterator[None]:
    """Serve a store on a port that this process has reserved. Raises `OSError`."""
    with subprocess.Popen(
        [python, "-W", "ignore", "-c", _SERVE, str(port), _NAME],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        start_new_session=True,
    ) as process:
        try:
            yield
        finally:
            process.kill()
