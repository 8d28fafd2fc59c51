"""The errors that gridctl raises on purpose. Those of one package are defined there.

GridctlError
  ConfigError: UnreadableArchive (ports)
  Refused
  UsageError: WhereError
  NoResponse: ControllerTimeout, SlurmUnreachable
  AgentError (ports): AgentUnreachable, AgentRefused
  TrustError (trust): KeyringUnavailable, KeyringIsLocked, NotUsable, NotIssued, TokenRefused
  NotAttested (trust)
  history: HistoryError, ExportError, ArchiveError, StoreError, CatalogError
  DeliveryError (notify), ArchiveMismatch (ports), OverrideError (rules), DemoError (demo)
"""

from gridagent.wire import Blocker


class GridctlError(Exception):
    """Base of all errors of gridctl. The message says what happened, to what, and what to do next."""


class ConfigError(GridctlError):
    """A file of the operator's home is missing or wrong."""


class UsageError(GridctlError):
    """A command-line argument is invalid."""


class NoResponse(GridctlError):
    """The controller or Slurm did not respond."""


class ControllerTimeout(NoResponse):
    """The controller is running but does not answer in time, so no other one can start."""


class JobEnded(NoResponse):
    """A job of `gridctl launch` has ended, and its controller with it."""


class Refused(GridctlError):
    """A request was refused; nothing was changed.

    `code` is one of `gridctl.model.refusals.MEANINGS`, or an agent's code. `blockers` holds everything that
    the preflight found, not only the first.
    """

    is_of_plan = False  #: the request was for a plan

    def __init__(
        self, code: str, text: str, blockers: tuple[Blocker, ...] = (), *, held_by: str = ""
    ) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.blockers = blockers
        self.held_by = held_by  #: the run that holds the node, if an agent has refused for that cause
