"""Kubernetes's nodes and Jobs."""

from operator import attrgetter

from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.model.cluster.hostlist import compress
from gridctl.model.cluster.kubernetes import KubeJobRow, KubeNodeRow
from gridctl.tui.views.columns import several
from gridctl.tui.views.operations.base import DetailedList, column

_NEIGHBOURS = ("kube", "kubejobs")


class KubeNodesView(DetailedList):
    """The cluster's nodes, and who cordoned them."""

    name, command, kind, neighbours = "kube", "gridctl kube nodes", "node", _NEIGHBOURS
    none = "The cluster has no nodes."
    key = attrgetter("node.name")
    shown = (
        column("node", 14, key),
        column("state", 17, tone=lambda row: "warn" if row.state != "ready" else ""),
        column("enrolled", 8, text={True: "yes", False: "no"}.get),
        column("owner", 14),
        column("reason", 14, share=1),
        column("jobs", 14, text=several, share=1),
    )

    def fetch(self, client: Client) -> list[KubeNodeRow]:
        return client.request(routes.KUBE_NODES)


class KubeJobsView(DetailedList):
    """The cluster's Jobs, and what trains in them."""

    name, command, neighbours = "kubejobs", "gridctl kube jobs", _NEIGHBOURS
    none = "No Jobs in the watched namespaces."
    key = attrgetter("job.uid")
    shown = (
        column("job", 20, lambda row: f"{row.job.namespace}/{row.job.name}", share=1),
        column("state", 10, lambda row: row.job.state.lower()),
        column("active", 6, attrgetter("job.active"), right=True),
        column("failed", 6, attrgetter("job.failed"), right=True),
        column("training", 12, text=several),
        column("nodes", 14, lambda row: compress(row.nodes), share=1),
    )

    def fetch(self, client: Client) -> list[KubeJobRow]:
        return client.request(routes.KUBE_JOBS)
