"""The link to the first replicas, among them the leader, loses all packets while a job takes quorum steps.

test_quorum_trials.py runs it in a network namespace of its own. argv: FOLDER ddp|hsdp REPLICAS CUT_OFF
"""

import subprocess
import sys
from pathlib import Path

from support.fleets.partition import NET, ip
from support.fleets.quorum_trial import trial
from support.fleets.swap_fleet import wait_for

DROP = "table ip cut { chain input { type filter hook input priority 0; iifname != lo drop; }; }"


def main(folder: Path, kind: str, replicas: int, cut_off: int, pid: int) -> None:
    inside = ["nsenter", "--preserve-credentials", "--net", "--target", str(pid)]
    ip(f"link add near type veth peer name far netns {pid}")
    for within, link, host in (([], "near", 1), (inside, "far", 2)):
        ip("link set lo up", f"link set {link} up", f"address add {NET}.{host}/24 dev {link}", inside=within)

    def nft(rule: str) -> None:
        for within in ([], inside):
            subprocess.run([*within, "nft", rule], check=True)

    far, near = range(cut_off), range(cut_off, replicas)
    training = near if len(near) > len(far) else ()
    with trial(folder, kind, replicas, 70, MASTER_ADDR=f"{NET}.2", GRIDAGENT_QUORUM_TIMEOUT_S="3") as it:
        it.limit(30)
        it.start(*far, within=inside, GRIDAGENT_ADDR=f"{NET}.2")
        it.start(*near, GRIDAGENT_ADDR=f"{NET}.1")
        it.reach(5, *it.replicas)
        nft(DROP)
        in_flight = max(map(it.step, it.processes))
        it.limit(50)
        it.reach(50, *training)
        stalled = it.ranks(*set(it.replicas).difference(training))
        wait_for("a minority stalls", lambda: all("waiting for a quorum" in it.log(rank) for rank in stalled))
        assert max(map(it.step, stalled)) <= in_flight + 1
        nft("delete table ip cut")
        it.reach(50, *it.replicas)
        decisions = it.judge()
        if training:
            assert all(decision.on_time == list(near) for decision in decisions[in_flight + 1 : 50])


if __name__ == "__main__":
    holder = ["unshare", "--net", "sh", "-c", "echo; cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as namespace:
        namespace.stdout.readline()
        main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), namespace.pid)
