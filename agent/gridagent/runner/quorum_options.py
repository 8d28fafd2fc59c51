"""The options of `gridagent exec` and `gridagent pod` that turn quorum steps on."""

import argparse
from collections.abc import MutableMapping

from gridagent.errors import AgentError
from gridagent.wire.quorum import QUORUM, QuorumSettings

_USUAL = QuorumSettings()
#: Option -> its variable, value and help.
_OPTIONS = {
    "--quorum": (QUORUM, "majority|N", "commit a step once this many replicas have contributed"),
    "--quorum-grace": (
        f"{QUORUM}_GRACE_S",
        "SECONDS",
        f"then wait for the others (default: {_USUAL.grace_s})",
    ),
    "--quorum-staleness": (
        f"{QUORUM}_STALENESS",
        "STEPS",
        f"apply late gradients up to this age; 0 drops them (default: {_USUAL.staleness_steps})",
    ),
    "--quorum-timeout": (
        f"{QUORUM}_TIMEOUT_S",
        "SECONDS",
        f"leave out a replica after this silence (default: {_USUAL.timeout_s:g})",
    ),
    "--quorum-hang": (
        f"{QUORUM}_HANG_S",
        "SECONDS",
        f"or once its script has stood still behind the others for so long (default: {_USUAL.hang_s:g})",
    ),
    "--quorum-record": (f"{QUORUM}_RECORD", "FOLDER", "record who took part (default: quorum-record/JOB)"),
    "--quorum-replay": (f"{QUORUM}_REPLAY", "FOLDER", "repeat a recorded run, and verify every step"),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options, each stored under its variable's name."""
    group = parser.add_argument_group(
        "quorum steps", "Train on without slow or dead replicas. Such a run is not bit-identical."
    )
    for option, (variable, value, text) in _OPTIONS.items():
        group.add_argument(option, dest=variable, metavar=value, help=text)


def apply_options(arguments: argparse.Namespace, environ: MutableMapping[str, str]) -> None:
    """Set the variables, and check them before any rank starts. Raises `AgentError`."""
    given = {o: name for o, (name, *_) in _OPTIONS.items() if getattr(arguments, name) is not None}
    for option, variable in given.items():
        environ[variable] = getattr(arguments, variable)
        if not environ[variable].strip():
            raise AgentError(f"{option} is empty: give it {_OPTIONS[option][1]}, or omit it")
    try:
        settings = QuorumSettings.from_environment(environ)
    except ValueError as error:
        variable, _, rest = str(error).partition(" ")
        option = next((option for option, name in given.items() if name == variable), variable)
        raise AgentError(f"{option} {rest}") from None
    if given and settings is None:
        raise AgentError(f"{next(iter(given))} has no effect on a synchronous job: add `--quorum majority`")
    if settings and arguments.resume:
        raise AgentError("gridctl's checkpoints do not work with quorum steps: omit --resume")
    if settings and (arguments.auto or environ.get("GRIDAGENT_AUTO") == "1"):
        raise AgentError("quorum steps need a script with a Session and a loop of its own: omit --framework")
