"""From `helm install` of the Containerfile's image, on three kubelets, under a live torch Job."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.command_line import without_error
from support.kubernetes.api_server import RBAC
from support.kubernetes.programs import output
from support.kubernetes.release import CHART, Release
from support.kubernetes.training import Training
from support.programs import need
from support.services.postgres import postgres

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1800)]  # the first test builds the image


def holders(release: Release) -> set[str]:
    """The nodes of the two ranks, once they are guarded and the third node has a spare."""

    def look() -> set[str]:
        nodes = {node["name"]: node["status"] for node in release.read("nodes") if node["reachable"]}
        busy = {
            n
            for n, s in nodes.items()
            if any(r["state"] == "training" and r["connected"] for r in s["ranks"])
        }
        parked = any(spare["state"] == "parked" for status in nodes.values() for spare in status["spares"])
        return busy if len(busy) == 2 and parked else set()

    found = wait_for("two ranks train and a spare waits", look)
    wait_for("the ranks are guarded", lambda: release.cluster.kubectl("get", "pdb", "-l", "gridctl/guard"))
    return found


def drain(release: Release, job: Training, node: str) -> None:
    """It must wait for the swap, leave only the agent on the node, and disturb no other pod of the Job."""
    cluster = release.cluster
    others = {pod["metadata"]["uid"] for pod in job.pods() if pod["spec"]["nodeName"] != node}
    done = cluster.run(
        "kubectl", "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=5m"
    )
    output(done)
    assert "disruption budget" in done.stderr
    left = cluster.call("GET", f"/api/v1/pods?fieldSelector=spec.nodeName={node}")["items"]
    assert [pod["metadata"]["ownerReferences"][0]["kind"] for pod in left] == ["DaemonSet"]
    job.trains()
    assert {pod["metadata"]["uid"] for pod in job.pods() if pod["status"]["phase"] == "Running"} == others
    assert cluster.call("GET", f"/api/v1/nodes/{node}")["spec"]["unschedulable"]
    cluster.kubectl("uncordon", node)


def assert_swapped(release: Release, job: Training, nodes: list[str]) -> None:
    asked = f"SELECT * FROM handovers WHERE job LIKE '%{job.name}%' ORDER BY started_unix_s"
    wait_for("the runs have ended", lambda: all(row["ended_unix_s"] for row in release.read("sql", asked)))
    rows = release.read("sql", asked)
    print("pauses in ms:", [row["pause_ms"] for row in rows])
    assert [(row["node"], row["who"], row["outcome"], row["standing"]) for row in rows] == [
        (node, "policy", "commit", False) for node in nodes
    ]
    assert all(json.loads(row["digests"]) for row in rows)
    waits = [(row["node"], row["state"]) for row in release.read("audit", "show", "--what", "drain-wait")]
    assert waits[-2 * len(nodes) :] == [(node, state) for node in nodes for state in ("begun", "vacated")]
    release.gridctl("journal", "verify")


def test_kubectl_drain_is_a_live_swap_even_on_the_controllers_node(release: Release, tmp_path: Path) -> None:
    with Training(release.cluster, tmp_path, "drained") as job:
        job.trains()
        own = release.pods()["gridctl-0"]["spec"]["nodeName"]
        drain(release, job, other := min(holders(release) - {own}))
        assert own in holders(release)
        drain(release, job, own)
        assert_swapped(release, job, [other, own])
        job.finish()


@pytest.mark.rotating
def test_a_job_trains_through_helm_upgrade_and_can_still_be_moved(release: Release, tmp_path: Path) -> None:
    with Training(release.cluster, tmp_path, "upgraded") as job:
        job.trains()
        nodes, before = holders(release), {pod["metadata"]["uid"] for pod in release.pods().values()}
        release.values["config"] |= {
            "agent": 'rack = "r7"',
            "fleet": '[fleet]\nname = "fleet"\n[kubernetes]\ntimeout_s = 20',
        }
        release.helm("upgrade")
        assert before.isdisjoint(pod["metadata"]["uid"] for pod in release.pods().values())
        assert holders(release) == nodes
        assert {node["status"]["rack"] for node in release.read("nodes")} == {"r7"}
        drain(release, job, node := min(nodes - {release.pods()["gridctl-0"]["spec"]["nodeName"]}))
        assert_swapped(release, job, [node])
        job.finish()


@pytest.mark.rotating
def test_a_deleted_pod_and_a_node_that_is_cut_off_cost_no_step(release: Release, tmp_path: Path) -> None:
    def recover(*args: str) -> None:
        def plan() -> str:
            done = release.run("recover", *args, "-o", "json")
            print(done.stderr, end="")
            return "" if done.returncode else json.loads(done.stdout)["id"]

        release.gridctl(
            "recover", "apply", wait_for(f"a plan for {args}", plan), "--yes", "--reason", "a test"
        )

    cluster = release.cluster
    with Training(cluster, tmp_path, "struck") as job:
        job.trains()
        holders(release)
        cluster.kubectl("delete", "pod", job.place(0)[0])
        job.trains()  # `auto` has moved the rank
        running = "SELECT run FROM handovers WHERE ended_unix_s IS NULL"
        wait_for("the swap has ended", lambda: not release.read("sql", running))

        node = min(holders(release) - {release.pods()["gridctl-0"]["spec"]["nodeName"]})
        (pid,) = [r["pid"] for r in release.read("nodes", node)[0]["status"]["ranks"] if r["connected"]]
        exists = [*cluster.on(node), "test", "-e", f"/proc/{pid}"]
        cluster.link(node, up=False)
        try:
            recover("fence", node)
            recover("node", node, "--assume-dead")
            job.trains()
            assert subprocess.run(exists).returncode == 0
        finally:
            cluster.link(node, up=True)
        wait_for("the old process is fenced", lambda: subprocess.run(exists).returncode)
        job.finish(repeats=True)


@pytest.mark.rotating
def test_a_missing_permission_is_named(release: Release) -> None:
    def named() -> bool:
        return "watch jobs.batch in namespace default" in release.run("doctor", "-o", "json").stdout

    assert not named()
    path = f"/apis/{RBAC}/v1/namespaces/default/roles/{release.namespace}:gridctl:jobs"
    rules = release.cluster.call("GET", path)["rules"]
    release.cluster.call("PATCH", path, {"rules": [rule for rule in rules if rule["resources"] != ["jobs"]]})
    try:
        wait_for("doctor names it", named)
    finally:
        release.cluster.call("PATCH", path, {"rules": rules})
    wait_for("doctor is content", lambda: not named())


@pytest.mark.rotating
def test_a_wrong_policy_is_named_and_the_next_upgrade_repairs_it(release: Release) -> None:
    wrong = ["--reuse-values", "--set", "config.policy=atuo = true"]
    release.cluster.helm("upgrade", "gridctl", CHART, "-n", release.namespace, *wrong)
    wait_for("the pod says why", lambda: "policy.toml, line 1" in str(release.pods().get("gridctl-0")))
    release.helm("upgrade")


@pytest.mark.rotating
def test_the_first_person_gets_a_context_through_a_forwarded_port(release: Release, tmp_path: Path) -> None:
    cluster = release.cluster
    (hosts := tmp_path / "hosts").write_text(f"127.0.0.1 gridctl-0.gridctl.{release.namespace}.svc\n")

    def on_laptop(*args: str) -> str:
        own_hosts = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', hosts]
        argv = [*cluster.enter, *own_hosts, sys.executable, "-m", "gridctl", *args]
        environment = cluster.environment | {"GRIDCTL_HOME": str(tmp_path / "ann")}
        return output(subprocess.run(argv, env=environment, capture_output=True, text=True))

    cluster.spawn("forward", need("kubectl"), "-n", release.namespace, "port-forward", "gridctl-0", "7440")
    try:
        wait_for("the port is open", lambda: "Forwarding" in (cluster.root / "forward.log").read_text())
        token = release.gridctl("team", "invite", "ann", "--role", "admin", "--yes", "--reason", "the first")
        on_laptop("context", "add", "prod", token.strip())
        assert {node["name"] for node in json.loads(on_laptop("nodes", "-o", "json"))} == set(cluster.nodes)
    finally:
        cluster.stop("forward")


@pytest.mark.rotating
def test_one_controller_becomes_two_on_postgresql(release: Release) -> None:
    """It comes last: the database ends with it."""
    need("postgres")

    def roles(pod: int = 0) -> list[str]:
        listed = release.run("ha", "status", "-o", "json", pod=pod).stdout
        return [member["role"] for member in json.loads(without_error(listed) or "[]")]

    (created,) = release.read("audit", "show", "--what", "init")
    with postgres() as server:
        ((sockets,),) = server.sql("SHOW unix_socket_directories")  # no network leads out of the cluster
        Path(sockets).chmod(0o755)
        url = f"postgresql://fleet@/{server.new_database()}?host=/database&port={server.port}"
        release.kubectl("create", "secret", "generic", "database", f"--from-literal=url={url}")
        release.add_volume("second")
        folders = {"database": sockets, "history": release.folder("history")}
        release.values["postgres"] = {"secret": "database", "history": "/history"}
        release.values["controller"] = {
            "volumes": [{"name": name, "hostPath": {"path": path}} for name, path in folders.items()],
            "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in folders],
        }
        release.helm("upgrade")
        release.helm("upgrade", "--set", "controller.replicas=2")
        wait_for("one leads, one stands by", lambda: sorted(roles()) == ["leader", "standby"])
        standby = roles().index("standby")
        release.kubectl("delete", "pod", f"gridctl-{1 - standby}")
        wait_for("the standby leads", lambda: roles(standby)[standby : standby + 1] == ["leader"])
        release.settle()
        wait_for("the other is back", lambda: sorted(roles()) == ["leader", "standby"])
        assert release.read("audit", "show", "--what", "init", pod=1)[0]["t_unix_s"] == created["t_unix_s"]
