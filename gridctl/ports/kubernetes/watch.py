"""Keep a copy of one kind of object current: list, watch from there, and list again after any break."""

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from gridagent.common.backoff import backoff_s
from gridctl.errors import GridctlError
from gridctl.ports.kubernetes.client import PAGE, Kube, failure
from gridctl.ports.kubernetes.errors import KubeRefused
from gridctl.ports.kubernetes.shapes import Reply

#: The server ends each watch after this time. One that outlasts it is on a dead connection.
WATCH_S = 20
_RETRY_MIN_S, _RETRY_MAX_S = 0.25, 8.0

log = logging.getLogger("gridctl.control")


class _Event(msgspec.Struct, frozen=True):
    type: str
    object: msgspec.Raw


class Watch:
    """Mirrors `resource` of a namespace ("": all) into `objects`, and has an entry in `problems` while down.

    The watches of other namespaces may share both.
    """

    def __init__(
        self,
        kube: Kube,
        resource: str,
        namespace: str,
        decode: Callable[[msgspec.Raw], Any],
        objects: dict[Any, Any],
        problems: dict[tuple[str, str], str],
    ) -> None:
        self._kube, self._resource, self._namespace, self._decode = kube, resource, namespace, decode
        self._objects, self._problems, self._id = objects, problems, (resource, namespace)
        self._failures = 0
        self.tried = asyncio.Event()  #: it has come up or failed once
        self.error: Exception | None = None  #: why it is down
        problems[self._id] = "Kubernetes has not answered yet"

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            try:
                # Resuming is not enough: a server that was restored from a backup would stay silent.
                version = await self._list()
                while True:
                    version = await self._follow(version)
            except Exception as error:
                self._failed(error)
            self._failures += 1
            pause_s = backoff_s(self._failures, _RETRY_MIN_S, _RETRY_MAX_S)
            await asyncio.sleep(pause_s * random.uniform(0.5, 1))

    def _failed(self, error: Exception) -> None:
        expected = isinstance(error, GridctlError)
        text = str(error) if expected else f"cannot read {self._resource} from Kubernetes: {error!r}"
        if isinstance(error, KubeRefused) and error.status == 410:
            text = f"the watch of {self._resource} expired; they are being listed again"
        elif text not in self._problems.values():
            log.warning("%s; will retry", text, exc_info=not expected)
        self._problems[self._id], self.error = text, error
        self.tried.set()

    def _key(self, found: Any) -> Any:
        return found.name if self._resource == "nodes" else (found.namespace, found.name)

    async def _list(self) -> str:
        """Replace the copy all at once, which drops what was deleted unseen. Return the list's version."""
        listed, params = {}, {"limit": str(PAGE)}
        while True:
            page: Reply = await self._kube.call(
                "list", self._resource, namespace=self._namespace, params=params, shape=Reply
            )
            listed.update({self._key(found): found for found in map(self._decode, page.items or [])})
            if not page.metadata.more:
                break
            params["continue"] = page.metadata.more
        for key in self._objects.keys() - listed.keys():
            if not self._namespace or key[0] == self._namespace:
                del self._objects[key]
        self._objects.update(listed)
        return page.metadata.version

    async def _follow(self, version: str) -> str:
        """Apply events until the server ends the watch. Return the last version."""
        began = time.monotonic()
        params = {
            "watch": "true",
            "resourceVersion": version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(WATCH_S),
        }
        async with self._kube.request("watch", self._resource, "", self._namespace, None, params) as response:
            self._problems.pop(self._id, None)
            self.error = None
            self.tried.set()
            async for line in _lines(response.aiter_bytes()):
                version = self._apply(msgspec.json.decode(line, type=_Event))
        self._failures = 0
        await asyncio.sleep(began + _RETRY_MIN_S - time.monotonic())  # a server may end each one at once
        return version

    def _apply(self, event: _Event) -> str:
        head = msgspec.json.decode(event.object, type=Reply)
        if event.type == "ERROR":  # inside an HTTP 200
            raise failure(head.code, bytes(event.object), "watch", self._resource, self._namespace)
        if event.type != "BOOKMARK":
            found = self._decode(event.object)
            if event.type == "DELETED":
                self._objects.pop(self._key(found), None)
            else:
                self._objects[self._key(found)] = found
        return head.metadata.version


async def _lines(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Split at newlines only. httpx also splits at U+0085, which anybody can put into an annotation."""
    rest = b""
    async for chunk in chunks:
        *lines, rest = (rest + chunk).split(b"\n")
        for line in filter(None, lines):
            yield line
