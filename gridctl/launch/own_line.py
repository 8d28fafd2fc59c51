"""Keep a launch's command line, so that `gridctl jobs` can print the one that continues the job."""

import os
import re
from collections.abc import Mapping, Sequence

from gridagent.common.redact import REDACTED, redacted_argv
from gridctl.common import shell_words
from gridctl.common.job_progress import Line
from gridctl.errors import UsageError
from gridctl.launch import torchrun_line
from gridctl.launch.request import Place
from gridctl.launch.script import Script

#: These choose a job, which `--continue` does in their place.
_CHOOSING = ("--job", "--fresh", "--continue")
_OF_ONE_NODE = ("--node-rank", "--local-addr")


def to_keep(
    given: torchrun_line.Line, script: Script, place: Place, environ: Mapping[str, str], *, is_in_bucket: bool
) -> Line:
    """Return the line as words of a shell, with a variable in the place of each secret."""
    extras = [name if name in torchrun_line.SWITCHES else f"{name}={v}" for name, v in given.extras.items()]
    options = [word for word in (*given.options, *extras) if _name(word) not in (*_CHOOSING, *_OF_ONE_NODE)]
    names = sorted(script.read_variables.keys() & environ.keys())
    return Line(
        directory="" if is_in_bucket else os.fsencode(os.getcwd()).decode(errors="replace"),
        variables=[f"{name}={shell_words.quoted(environ[name])}" for name in names],
        launcher=place.started_by.prefix() if place.shares_log else [],
        options=for_shell(options, environ),
        command=for_shell(given.command, environ),
        is_for_each_node=place.total > 1 and not place.shares_log,
        is_quoted=True,
    )


def for_shell(words: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Quote the words. A secret becomes the variable that has it, or else one that is named by its option."""
    holders = {value: name for name, value in environ.items() if re.fullmatch(r"[A-Za-z]\w*", name, re.ASCII)}
    found = []
    for before, word, shown in zip(["", *words], words, redacted_argv(words), strict=False):
        option, equals, value = word.partition("=")
        if shown == word and not (option == "--notify" and "://" in value):
            found.append(shell_words.quoted(word))
        elif equals and shown.startswith(f"{option}=") and word not in holders:
            name = holders.get(value) or _variable_for(option)
            found.append(shell_words.quoted(f"{option}=") + shell_words.variable(name))
        else:
            name = holders.get(word) or _variable_for(before if before.startswith("-") else "")
            found.append(shell_words.variable(name))
    return found


def check_is_filled_in(words: list[str], environ: Mapping[str, str]) -> None:
    """Raise `UsageError` for a line that an earlier release has kept, with a gap in place of a secret."""
    gaps = [word for word in words if REDACTED in word]
    gaps += [f"{name}={REDACTED}" for name, value in environ.items() if REDACTED in value]
    if gaps:
        raise UsageError(f"gridctl keeps no secrets, so this line has {gaps[0][:80]!a}: put the secret there")


def _name(option: str) -> str:
    return option.partition("=")[0]


def _variable_for(option: str) -> str:
    return re.sub(r"[^A-Z0-9]+", "_", option.upper()).strip("_").lstrip("0123456789") or "SECRET"
