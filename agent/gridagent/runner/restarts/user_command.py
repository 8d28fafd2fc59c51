"""The user's command, in the forms in which a runner starts it."""

import os
from collections.abc import Mapping, Sequence
from importlib.util import find_spec

from gridagent.common.home import AgentConfig, Home
from gridagent.runner import hook
from gridagent.runner.placement import place
from gridagent.runner.spec import register


class UserCommand:
    """Builds the command line and environment of a rank or a spare, from the runner's `os.environ`.

    The constructor raises `LaunchError`.

    Args:
        home: The agent's home.
        config: The agent's configuration.
        argv: The command as the user wrote it.
        wrapped: The command and folder of what a wrapper starts, if the runner is below that wrapper.
    """

    def __init__(
        self, home: Home, config: AgentConfig, argv: list[str], wrapped: tuple[list[str], str] | None
    ) -> None:
        self._home = home
        self._config = config
        self.argv = argv
        self._rank_argv = wrapped[0] if wrapped else argv
        self.folder = wrapped[1] if wrapped else None
        inherited = hook.read_settings(os.environ).wrapper if wrapped else None
        self.wrapper = inherited or hook.wrapper_of(argv, config.env_allow)
        self.roots = [hook.root_folder()]
        if inherited:
            self.roots.append(inherited.root)
        self.program = ""  #: the `Seat.program` of the job's ranks, once one has a session

    def has_torch(self) -> bool:
        """Return whether the command is known to be a Python that can import torch."""
        return self.wrapper is None and hook.is_own_python(self.argv[0]) and bool(find_spec("torch"))

    def prepare_rank(
        self, job: str, world_size: int, *, resume: bool, more: Sequence[str] = ()
    ) -> tuple[Sequence[str], Mapping[str, str]]:
        """Register a rank's launch, and return its command line and environment. Raises `LaunchError`.

        `more` are further words for this start.
        """
        local_rank = os.environ["LOCAL_RANK"]
        argv = [*place.with_local_rank(self.argv, local_rank), *more]
        environment = register(self._home, self._config, job, argv)
        if world_size == 1 and "MASTER_PORT" not in environment:  # it may start its own ranks
            environment = {
                k: v for k, v in environment.items() if k not in ("RANK", "WORLD_SIZE", "LOCAL_RANK")
            }
        if resume:
            environment["GRIDAGENT_RESUME"] = "1"
        return [*place.with_local_rank(self._rank_argv, local_rank), *more], hook.for_rank(
            environment, self.wrapper
        )

    def prepare_spare(self, *, replaces: bool) -> tuple[Sequence[str], Mapping[str, str]]:
        """Return a spare's command line and environment. With `replaces`, it follows a failed rank."""
        park = ["park", f"--home={self._home.root.absolute()}"]
        return hook.spare_line(
            self._rank_argv, os.environ, self.wrapper, self.program, park, replaces=replaces
        )
