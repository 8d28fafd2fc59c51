"""How long a launched job takes from a notice to a safe state in its bucket, beside a bare upload.

usage: python benchmarks/uploads.py [--megabytes 100 1000]

The bucket is SeaweedFS on loopback (`make .venv/seaweedfs`). gridctl's time runs from SIGTERM to the
checkpoint's manifest. The bare client is obstore, which puts objects of the same sizes from eight threads.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from obstore.store import S3Store, from_url

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridagent.job.status import EXIT_REQUEUE
from support.fleets.agents import wait_for
from support.fleets.one_line import Launcher, workstation
from support.services.seaweedfs import BUCKET, seaweedfs

SCRIPT = """\
import sys, time, torch, torch.distributed as dist
from gridagent.train import Session
dist.init_process_group("gloo")
model = torch.nn.ParameterList(torch.randn(2_500_000) for _ in range(int(sys.argv[1]) // 10))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
session = Session(model=model, optimizer=optimizer)
while True:
    with torch.no_grad():
        for parameter in model if session.step % 10 == 0 else ():
            parameter.add_(1)
    time.sleep(0.2)
    session.end_step()
"""
ROUNDS = 3
POLL_S = 0.05


def sizes_in(store: S3Store) -> dict[str, int]:
    return {found["path"]: found["size"] for batch in store.list("checkpoints") for found in batch}


def save_at_notice(launcher: Launcher, store: S3Store) -> tuple[float, list[int]]:
    """Return the time from SIGTERM to the manifest, and the sizes of the objects that came in that time."""
    known = sizes_in(store)
    began_s = time.monotonic()
    launcher.process.terminate()
    while True:
        new = {path: size for path, size in sizes_in(store).items() if path not in known}
        if any(path.endswith(".manifest") for path in new):
            return time.monotonic() - began_s, list(new.values())
        time.sleep(POLL_S)


def bare_s(store: S3Store, sizes: list[int]) -> float:
    data = memoryview(os.urandom(max(sizes)))
    names = [f"bare/{index}" for index in range(len(sizes))]
    began_s = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        puts = [
            pool.submit(store.put, name, data[:size], use_multipart=False)
            for name, size in zip(names, sizes, strict=True)
        ]
        while wait(puts, POLL_S).not_done:
            sizes_in(store)  # the server answers as many listings as during gridctl's upload
        for put in puts:
            put.result()
    took_s = time.monotonic() - began_s
    store.delete(names)
    return took_s


def one_round(folder: Path, megabytes: int) -> tuple[float, float]:
    """Return gridctl's time and the bare client's."""
    url = f"s3://{BUCKET}/{folder.name}"
    store = from_url(url)
    with workstation(folder, is_quiet=True) as machine:
        (folder / "train.py").write_text(SCRIPT)
        machine.environ["GRIDCTL_JOB_SECRET"] = "the secret of this benchmark"
        launcher = machine.launch(f"--folder={url}", command=("python", "train.py", str(megabytes)))
        wait_for("the first checkpoint", lambda: any(path.endswith(".manifest") for path in sizes_in(store)))
        time.sleep(5)  # in which the state changes
        took_s, sizes = save_at_notice(launcher, store)
        assert launcher.status() == EXIT_REQUEUE
    store.delete(list(sizes_in(store)))
    return took_s, bare_s(store, sizes)


def measure(folder: Path, megabytes: int) -> None:
    times_s = [one_round(folder / f"{megabytes}-{number}", megabytes) for number in range(ROUNDS)]
    ratios = [own_s / floor_s for own_s, floor_s in times_s]
    own_s, floor_s = map(statistics.median, zip(*times_s, strict=True))
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    print(
        f"{megabytes} MB: {statistics.median(ratios):.2f} ({spread}); {own_s:.2f} s against {floor_s:.2f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--megabytes", nargs="+", type=int, default=[100, 1000])
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, seaweedfs(Path(folder, "s3")) as server:
        os.environ.update(server.environ)
        for megabytes in options.megabytes:
            measure(Path(folder), megabytes)


if __name__ == "__main__":
    main()
