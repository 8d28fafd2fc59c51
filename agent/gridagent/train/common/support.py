"""Print whether a script supports handover, and check that a framework has what its adapter uses."""

import os
import sys
from collections.abc import Iterable
from importlib import metadata
from typing import Any

from gridagent.common.local.environment import ATTEMPT
from gridagent.common.notice import print_notice
from gridagent.train.injected import FRAMEWORK_SAVES, is_tested, tell_runner
from gridagent.wire.levels import RESTART


class Notices:
    """Prints the notice of a process, and records that it was given."""

    def __init__(self) -> None:
        self.given = False
        self.is_trainer_at_work = False  #: its adapter will give the notice
        self.has_own_session = False  #: which protects the script although its trainer has no adapter

    def show(self, text: str) -> None:
        """Print the line."""
        self.given = True
        print_notice(text)

    def enabled(self, package: str, more: str, rank: int, job: str, untested: str) -> None:
        """Say that the rank can move."""
        doubt = (
            f". {untested} is not tested with this gridagent: run `gridctl prove {job}`" if untested else ""
        )
        self.show(
            f"handover enabled for {package} {version_of(package)}{more}: rank {rank} of {job} can"
            f" move{doubt}"
        )

    def warn_no_handover(self, why: str) -> None:
        """Warn that the script runs without handover."""
        if "GRIDAGENT_SOCKET" not in os.environ:
            restarts = ""
        elif os.environ.get(FRAMEWORK_SAVES):
            restarts = ". The job goes on at the level checkpoint"
        elif ATTEMPT in os.environ:
            restarts = ". gridctl still restarts it"
        else:
            restarts = ". --max-restarts adds restarts"
        if not (os.environ.get(FRAMEWORK_SAVES) or self.has_own_session):  # else the callback reports
            tell_runner(level=RESTART, why=why)
        self.show(f"WARNING: training continues without handover: {why}{restarts}")


def version_of(package: str) -> str:
    """Return the version of an imported package."""
    return str(getattr(sys.modules.get(package), "__version__", "") or metadata.version(package))


def untested(*packages: str) -> str:
    """Return the first of these packages, with its version, that is not among the tested ones; or ""."""
    for package in packages:
        version = version_of(package)
        if not is_tested(package, version):
            return f"{package} {version}"
    return ""


def missing(package: str, needs: Iterable[tuple[Any, str]]) -> str:
    """Return why an adapter must stay disabled, or "". `needs`: objects, and names that they must have."""
    for owner, names in needs:
        if absent := [name for name in names.split() if not hasattr(owner, name)]:
            return f"{package} {version_of(package)} has no {absent[0]}, which gridagent uses"
    return ""


NOTICES = Notices()
