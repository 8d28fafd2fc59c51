"""The home's files that are read again when they change."""

import contextlib
import logging
from collections.abc import Callable

from msgspec.structs import replace

from gridctl.config.files import load_fleet
from gridctl.control.config_check import config_problems
from gridctl.errors import ConfigError
from gridctl.finops.price import priced_policy
from gridctl.home import Home
from gridctl.trust import IdentityError

log = logging.getLogger("gridctl.control")


class HomeFiles:
    """A reload replaces `config`, `policy` and `urls`, so read them late. Raises `ConfigError`."""

    def __init__(self, home: Home, *, has_nodes: bool = True) -> None:
        self.home = home
        self._has_nodes = has_nodes
        self._stamps = _stamps(home)  # first, or a change during the load would never be read
        self._load()
        self._checked = ""  #: the home's `config_stamp` at the last check
        self.config_error = ""  #: the error from the last reload of the files, if any

    def _load(self) -> None:
        self.config, self.policy = load_fleet(self.home), priced_policy(self.home)
        if not self._has_nodes:
            self.config = replace(self.config, node=[], slurm=None)
        self.urls = {node.name: node.url for node in self.config.node}
        self.names = {url: name for name, url in reversed(self.urls.items())}

    def warn(self) -> None:
        """Log the warnings about files that have changed. If all is well, spare the commands this check."""
        if (stamp := self.home.config_stamp()) == self._checked:
            return
        self._checked, problems = stamp, config_problems(self.home)
        for text in problems.warnings:
            log.warning("%s", text)
        if not (problems.errors or problems.warnings):
            with contextlib.suppress(OSError):
                self.home.checked_file.write_text(stamp, encoding="utf-8")

    def reread(self, apply: Callable[[], None]) -> None:
        """Reload the files if one changed, and call `apply`. Retry while any is unreadable."""
        stamps = _stamps(self.home)
        if stamps == self._stamps:
            return
        before, self.config_error = self.config_error, ""
        try:
            self._load()
            apply()
        except ConfigError as error:
            self.config_error = str(error)
        except (OSError, IdentityError) as error:  # perhaps only half of a new pair is written yet
            self.config_error = f"{self.home.trust / 'operator.crt'} and its key: {error}"
        self._stamps = [] if self.config_error else stamps
        if self.config_error not in ("", before):
            log.warning("%s; keeping the previous configuration", self.config_error)


def _stamps(home: Home) -> list[tuple[int, int]]:
    """A file that is replaced within one tick of the clock keeps its time, and has another inode."""
    files = (
        home.fleet_file,
        home.policy_file,
        home.finops_file,
        home.tenants_file,
        home.trust / "operator.crt",
    )
    found = (path.stat() if path.exists() else None for path in files)
    return [(stat.st_mtime_ns, stat.st_ino) if stat else (0, 0) for stat in found]
