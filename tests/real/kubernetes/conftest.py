"""Kubernetes is started once for all tests of a session."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.kubernetes import images
from support.kubernetes.api_server import ApiServer, api_server
from support.kubernetes.cluster import Cluster, running_cluster, skip_unless_possible
from support.kubernetes.release import Release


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


@pytest.fixture
def memory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    skip_unless_possible()
    return images.gridctl(tmp_path_factory.mktemp("image"))


@pytest.fixture(scope="module")
def release(image: Path, cluster: Cluster) -> Iterator[Release]:
    """The chart in `cluster`, with one controller and `auto` armed."""
    cluster.load(image)
    installed = Release(cluster, config={"policy": "auto = true\n[caps]\nnode_day = 9\nrack_hour = 9\n"})
    installed.add_volume("first")
    try:
        installed.helm("install")
        yield installed
    finally:
        installed.print_logs()
