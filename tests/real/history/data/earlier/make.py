"""Makes the home of a version: `git archive COMMIT gridctl agent tests | tar x -C FOLDER`, then
`PYTHONPATH=FOLDER:FOLDER/agent:FOLDER/tests/real python make.py FOLDER NAME.tar.gz`.

For each version that changes what is written; test_earlier.py reads them all. `incident_story` and
`STORY` of test_history are that version's own, and so is all that writes.
"""

import sys
import tarfile
import tempfile
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from gridagent.common.journal import Journal

BEGIN_S = 1_763_000_000.0


def journal(home: Path) -> None:
    if find_spec("incident_story"):
        import_module("incident_story").write(home / "journal")
        return
    with Journal(home / "journal", lambda: BEGIN_S) as log:
        for kind, data in import_module("test_history").STORY:
            log.append(kind, "tester", data)


def telemetry(home: Path) -> None:
    from gridagent.wire import StreamRecord
    from gridctl.history.storage.spool import Spool

    writer = Spool(home / "spool")
    for part in range(3):  # the newest is taken in by nobody yet
        times = [BEGIN_S + 4000 * part + 10 * n for n in range(400)]
        kinds = [
            ("sample", {"device": "nic:mlx5_0/1", "v": {"link_downed_total": n // 100}}) for n in range(400)
        ]
        kinds += [
            ("progress", {"job": "lm", "rank": 0, "epoch": 0, "step": n, "loss": 2.0}) for n in range(400)
        ]
        records = [
            StreamRecord(seq=1000 * part + n, boot="b", t_unix_s=t, node="n1", kind=kind, v=v)
            for n, (t, (kind, v)) in enumerate(zip([*times, *times], kinds, strict=True))
        ]
        writer.write(records, times[-1])
        writer.close()


def main(target: Path) -> None:
    home = Path(tempfile.mkdtemp())
    journal(home)
    if find_spec("gridctl.history.storage.compact"):
        from gridctl.history.storage.compact import HistoryPaths, compact
        from gridctl.home import Home
        from gridctl.model.policy import Retention

        telemetry(home)
        compact(HistoryPaths.for_home(Home.at(home), Retention()), Retention())
    with tarfile.open(target, "w:gz") as archive:
        for path in sorted(home.rglob("*")):
            archive.add(path, path.relative_to(home), recursive=False)


if __name__ == "__main__":
    main(Path(sys.argv[2]))
