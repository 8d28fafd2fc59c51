"""The watched view of a cluster, together with its client."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

from gridctl.errors import ConfigError
from gridctl.model.kubernetes import ClusterView, KubernetesAccess
from gridctl.ports.kubernetes import shapes
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.watch import Watch


class Cluster(ClusterView):
    """Follows the cluster that `access` returns, if any. It only reads, so a standby runs it too."""

    def __init__(self, access: Callable[[], KubernetesAccess | None], base: Path = Path()) -> None:
        super().__init__()
        self._access, self._base = access, base
        self._kube: Kube | None = None
        self._retired: list[Kube] = []
        self._watches: list[Watch] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._configure()

    @property
    def client(self) -> Kube:
        """The client for the current settings; do not keep it. Raises `ConfigError` if there are none."""
        self._configure()
        if self._kube is None:
            raise ConfigError("this fleet does not use Kubernetes: add [kubernetes] to fleet.toml")
        return self._kube

    async def tick(self) -> None:
        """Start the watches, or restart them if the settings changed. Does not wait for the server."""
        self._configure()
        self._tasks = self._tasks or [asyncio.create_task(watch.run()) for watch in self._watches]
        while self._retired:
            await self._retired.pop().close()

    async def settled(self) -> None:
        """Wait, within the timeout, until every watch has come up or failed once. Then see `stale`."""
        await self.tick()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.client.access.timeout_s):
                for watch in self._watches:
                    await watch.tried.wait()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for kube in filter(None, [self._kube, *self._retired]):
            await kube.close()

    def _configure(self) -> None:
        access = self._access()
        if access == (self._kube and self._kube.access):
            return
        for task in self._tasks:
            task.cancel()
        self._retired += filter(None, [self._kube])
        self.nodes, self.pods, self.jobs, self.problems = {}, {}, {}, {}
        self._kube, self._watches, self._tasks = None, [], []
        if access is None:
            return
        self._kube = Kube(access, self._base)
        watch = partial(Watch, self._kube, problems=self.problems)
        self._watches.append(watch("nodes", "", partial(shapes.node_of, access=access), self.nodes))
        for namespace in dict.fromkeys(access.namespaces or [""]):
            self._watches.append(watch("pods", namespace, shapes.pod_of, self.pods))
            self._watches.append(watch("jobs", namespace, shapes.job_of, self.jobs))
