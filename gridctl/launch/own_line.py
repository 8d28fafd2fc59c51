"""Keep a launch's command line, so that `gridctl jobs` can print the one that continues the job."""

import os
from collections.abc import Mapping

from gridagent.common.redact import REDACTED, redacted_argv
from gridctl.common.job_progress import Line
from gridctl.errors import UsageError
from gridctl.launch import torchrun_line
from gridctl.launch.request import Place
from gridctl.launch.script import Script

#: These choose a job, which `--continue` does in their place.
_CHOOSING = ("--job", "--fresh", "--continue")


def to_keep(given: torchrun_line.Line, script: Script, place: Place, environ: Mapping[str, str]) -> Line:
    """Return the line without its secrets."""
    extras = [name if name in torchrun_line.SWITCHES else f"{name}={v}" for name, v in given.extras.items()]
    options = [word for word in (*given.options, *extras) if word.partition("=")[0] not in _CHOOSING]
    names = sorted(script.read_variables.keys() & environ.keys())
    return Line(
        directory=_text(os.getcwd()),
        variables=_without_secrets([f"{name}={environ[name]}" for name in names]),
        launcher=place.started_by.prefix() if place.shares_log else [],
        options=_without_secrets([_without_webhook(word) for word in options]),
        command=_without_secrets(given.command),
        is_for_each_node=place.total > 1 and not place.shares_log,
    )


def check_is_filled_in(words: list[str], environ: Mapping[str, str]) -> None:
    """Raise `UsageError` for a line that still has a gap in place of a secret."""
    gaps = [word for word in words if REDACTED in word]
    gaps += [f"{name}={REDACTED}" for name, value in environ.items() if REDACTED in value]
    if gaps:
        raise UsageError(f"gridctl keeps no secrets, so this line has {gaps[0][:80]!a}: put the secret there")


def _without_webhook(option: str) -> str:
    return f"--notify={REDACTED}" if option.startswith("--notify=") and "://" in option else option


def _without_secrets(words: list[str]) -> list[str]:
    return redacted_argv([_text(word) for word in words])


def _text(word: str) -> str:
    """JSON cannot hold the bytes of a name that is not UTF-8."""
    return os.fsencode(word).decode(errors="replace")
