"""Rank 0, which writes the checkpoints, is cut off while it runs. Run in a network namespace of its own.

The processes of n1 have a group of their own, and the firewall drops all that it sends.
"""

import subprocess
from pathlib import Path

from gridctl.demo.fleet import read_log
from gridctl.demo.night.fleet import JOB
from support.fleets.restarting import RestartFleet, restart_fleet

GROUP = 4242
#: It goes on without its peers, as a rank does in a long save.
ALONE = """
while True:
    saved.touch()
    (folder / "written").write_text(str(time.time()))
    time.sleep(0.05)
"""


class Marked(RestartFleet):
    def _spawn(self, name, argv, node, environ=None):
        marked = ["setpriv", f"--regid={GROUP}", "--keep-groups"] * (node == "n1")
        super()._spawn(name, [*marked, *argv], node, environ)


def nft(rules: str) -> None:
    subprocess.run(["nft", rules], check=True)


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with restart_fleet(spares=1, kind=Marked) as fleet:
        fleet.run_one_by_one("--max-restarts=3")
        fleet.until(fleet.parked, "the spare")
        old, written = fleet.pid_of(0), fleet.folder / "written"
        fleet.order("once-0", ALONE)
        fleet.until(written.exists, "rank 0 to write")
        nft("table ip cut { chain out { type filter hook output priority 0; }; }")
        nft(f"add rule ip cut out meta skgid {GROUP} drop")
        fleet.trains_on()
        assert fleet.nodes_of_ranks() == ["n4", "n2", "n3"]
        successor_unix_s = min(row[2] for row in read_log(fleet.folder, 0) if row[3] != old)
        nft("delete table ip cut")
        fleet.until(lambda: not Path(f"/proc/{old}").exists(), "the old rank to end itself")
        assert written.stat().st_mtime < successor_unix_s
        fleet.finish(JOB)
        assert fleet.ended() == [0, 0, 0]
