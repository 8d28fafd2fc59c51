"""Kubernetes is started once for all tests of a session."""

from collections.abc import Iterator

import pytest

from support.kubernetes.api_server import ApiServer, api_server
from support.kubernetes.cluster import Cluster, running_cluster


@pytest.fixture(scope="session")
def api() -> Iterator[ApiServer]:
    """The API server alone. A test deletes the nodes that it creates."""
    with api_server() as server:
        yield server


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Three kubelets, for tests that are marked `matrix`."""
    with running_cluster() as running:
        yield running
