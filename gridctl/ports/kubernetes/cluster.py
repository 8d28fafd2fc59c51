"""The watched view of a cluster, together with its client."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

from gridctl.common.tasks import end_tasks
from gridctl.errors import ConfigError, Refused
from gridctl.model.cluster.kubernetes import ClusterView, KubernetesAccess
from gridctl.ports.kubernetes import shapes
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.errors import KubeRefused
from gridctl.ports.kubernetes.watch import Watch


class Cluster(ClusterView):
    """Follows the cluster that `access` returns, if any. It only reads, so a standby runs it too."""

    def __init__(self, access: Callable[[], KubernetesAccess | None], base: Path = Path()) -> None:
        super().__init__()
        self._access, self._base = access, base
        self._kube: Kube | None = None
        self._retired: list[tuple[Kube, list[asyncio.Task[None]]]] = []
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
        await self._close_retired()

    async def settled(self) -> None:
        """Wait, within the timeout, until every watch has come up or failed once. Then see `stale`."""
        await self.tick()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.client.access.timeout_s):
                for watch in self._watches:
                    await watch.tried.wait()

    async def check_current(self) -> None:
        """Like `settled`, then raise `Refused` or `ConfigError` if the view is stale."""
        await self.settled()
        for error in (watch.error for watch in self._watches):
            if isinstance(error, ConfigError) or (
                isinstance(error, KubeRefused) and error.status in (401, 403)
            ):
                raise error.with_traceback(None)
        if self.stale:
            raise Refused("kubernetes-away", self.stale)

    async def close(self) -> None:
        self._access = lambda: None
        await self.tick()

    async def _close_retired(self) -> None:
        while self._retired:
            kube, tasks = self._retired.pop()
            await end_tasks(*tasks)
            await kube.close()

    def _configure(self) -> None:
        access = self._access()
        if access == (self._kube and self._kube.access):
            return
        if self._kube:
            self._retired.append((self._kube, self._tasks))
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
