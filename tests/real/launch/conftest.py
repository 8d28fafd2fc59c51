"""Shared by the tests of `gridctl launch`. Most of their cost is in starting Pythons that import torch."""

from collections.abc import Iterator

import pytest

from support.fleets import reference_run
from support.fleets.one_line import NO_WARM_PYTHON, Workstation, workstation


@pytest.fixture
def machine(tmp_path) -> Iterator[Workstation]:
    """A workstation whose jobs keep no warm Python, unless a test gives `--keep-warm` or clears `flags`."""
    with workstation(tmp_path / "project") as made:
        made.flags = (NO_WARM_PYTHON,)
        yield made


@pytest.fixture(scope="session", autouse=True)
def _shared_references(request, tmp_path_factory) -> Iterator[None]:
    base = tmp_path_factory.getbasetemp()
    if hasattr(request.config, "workerinput"):  # each worker's folder is in that of the whole run
        base = base.parent
    with reference_run.shared_in(base / "references"):
        yield
