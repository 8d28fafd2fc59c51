"""Exit codes, and the mapping from errors to them."""

import enum

from gridctl.errors import ConfigError, GridctlError, NoResponse, Refused, UsageError


class Exit(enum.IntEnum):
    """Stable exit codes. `gridctl help exit-codes` and docs/reference/commands.md are generated from them."""

    OK = 0
    ERROR = 1
    USAGE = 2
    REFUSED = 3
    NOT_FOUND = 4
    UNKNOWN = 5
    RUN_ABORTED = 6
    NOT_VERIFIED = 7
    INTERRUPTED = 130
    BROKEN_PIPE = 141


MEANINGS: dict[Exit, str] = {
    Exit.OK: "success",
    Exit.ERROR: "failed for any other reason; see stderr",
    Exit.USAGE: "invalid command line or configuration file; nothing was done",
    Exit.REFUSED: "refused by a rule, confirmation, role, freeze or read-only mode; nothing was changed",
    Exit.NOT_FOUND: "no such node, device, job, plan, run, incident, kind or certificate holder",
    Exit.UNKNOWN: "the controller or a node does not respond, so the state is unknown; check before acting",
    Exit.RUN_ABORTED: "the run or maintenance ended early or needs an operator; see its `show` command",
    Exit.NOT_VERIFIED: "a check failed: journal, checkpoint, latency, doctor, rehearsal or demo",
    Exit.INTERRUPTED: "interrupted; a run being followed continues, and `gridctl run attach` reattaches",
    Exit.BROKEN_PIPE: "broken pipe: the reader of stdout closed it",
}

_UNKNOWN = {"node-unreachable", "rank-silent", "outcome-unknown", "slurm-away", "kubernetes-away"}


def code_for(error: GridctlError) -> Exit:
    """Return the exit code for `error`."""
    if isinstance(error, Refused):
        if error.code.startswith("unknown-"):
            return Exit.NOT_FOUND
        return Exit.UNKNOWN if error.code in _UNKNOWN else Exit.REFUSED
    if isinstance(error, NoResponse):
        return Exit.UNKNOWN
    if isinstance(error, ConfigError | UsageError):
        return Exit.USAGE
    return Exit.ERROR
