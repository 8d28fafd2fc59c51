"""What the view of a cluster costs, against lightkube's own list, on a real API server.

PYTHONPATH=tests python benchmarks/kubernetes_watch.py [PODS]
"""

import asyncio
import sys
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import lightkube
from lightkube.resources.core_v1 import Pod

from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.ports.kubernetes.watch import PAGE, WATCH_S
from support.kubernetes.api_server import api_server
from support.kubernetes.stage import Stage


async def measure(stage: Stage, count: int) -> None:
    clusters = []
    client = lightkube.AsyncClient(lightkube.KubeConfig.from_file(stage.api.kubeconfig), trust_env=False)

    async def view():
        clusters.append(cluster := Cluster(stage.access))
        await cluster.check_current()
        return cluster.pods

    async def typed():
        return [pod async for pod in client.list(Pod, namespace=stage.namespace, chunk_size=PAGE)]

    for read in (view, typed):
        await read()  # for the imports
        began_s = time.process_time()
        await read()
        cpu_s = time.process_time() - began_s
        tracemalloc.start()
        kept = await read()
        assert len(kept) == count
        print(f"{read.__name__}: {cpu_s:.2f} s CPU, {tracemalloc.get_traced_memory()[0] / count:.0f} B a pod")
        tracemalloc.stop()
    for other in [client, *clusters[1:]]:
        await other.close()
    began_s = time.process_time()
    await asyncio.sleep(WATCH_S + 5)
    assert not clusters[0].stale
    print(f"at rest: {(time.process_time() - began_s) / (WATCH_S + 5):.3%} of a core")
    await clusters[0].close()


def main() -> None:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 3000
    with api_server() as api, ThreadPoolExecutor(8) as pool:
        stage = Stage(api)
        owner = stage.job("lm")
        list(
            pool.map(
                lambda n: stage.pod(f"lm-{n}", ownerReferences=[owner], labels={"job": "lm"}), range(count)
            )
        )
        asyncio.run(measure(stage, count))


if __name__ == "__main__":
    main()
