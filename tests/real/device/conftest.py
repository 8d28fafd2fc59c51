"""The GPUs of the tests marked `device`."""

from contextlib import closing

import pytest

from support.fleets.gpu_fleet import GpuFleet, find_gpus


@pytest.fixture(scope="session")
def gpus(request):
    return find_gpus(request.config)


@pytest.fixture(scope="module")
def fleet(gpus):
    with closing(GpuFleet(gpus)) as made:
        yield made
