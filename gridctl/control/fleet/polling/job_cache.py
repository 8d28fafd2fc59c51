"""Build again only the jobs whose nodes report something new."""

from collections.abc import Iterable

from gridctl.model.fleet import Job, Node, jobs, jobs_on


class JobCache:
    """`jobs`, for a caller that asks about one fleet again and again."""

    def __init__(self) -> None:
        self._nodes: dict[str, tuple[object, set[str]]] = {}  #: all that `jobs` reads of it; its jobs
        self._jobs: dict[str, Job] = {}

    def jobs(self, nodes: Iterable[Node]) -> list[Job]:
        nodes, before, self._nodes = list(nodes), self._nodes, {}
        changed: set[str] = set()
        for node in nodes:
            # A stream leaves an unchanged list of ranks in place, which makes the comparison quick.
            now = node.status and (node.status.ranks, node.status.complete, node.reachable, node.missed)
            if node.name in before and before[node.name][0] == now:
                names = before.pop(node.name)[1]
            else:
                changed |= (names := jobs_on(node))
            self._nodes[node.name] = (now, names)
        changed.update(*(names for _, names in before.values()))
        built = jobs(node for node in nodes if not changed.isdisjoint(self._nodes[node.name][1]))
        self._jobs = {name: job for name, job in self._jobs.items() if name not in changed}
        self._jobs |= {job.name: job for job in built if job.name in changed}
        return [self._jobs[name] for name in sorted(self._jobs)]
