"""Print why a command has failed as a JSON document, for scripts that pass `-o json`."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Protocol, runtime_checkable

import msgspec

from gridctl.cli.exits import MEANINGS, Exit
from gridctl.cli.output import Format, as_json, data_writes, emit_if_possible
from gridctl.errors import ConfigError, GridctlError, Refused

#: The option, also after short flags as in `-yo`. The group is its value, if that is in the same word.
_OUTPUT = re.compile(r"-[fwy]*o(.*)|--output(?:=(.*))?")
#: After these, the reader has gone or may be stuck.
_SILENT_EXITS = (None, Exit.OK, Exit.INTERRUPTED, Exit.BROKEN_PIPE)


@runtime_checkable
class _ParserError(Protocol):
    """An error of typer. Their base class has no public name in its older releases."""

    def format_message(self) -> str: ...


class Obstacle(msgspec.Struct, frozen=True):
    """One of the reasons for a refusal."""

    code: str
    text: str


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """The value of `error` in the document."""

    code: str  #: a refusal's code, `config`, `internal`, or else the exit code's name
    text: str
    exit_code: int
    blockers: list[Obstacle]


def asks_for_json(words: Sequence[str]) -> bool:
    """Return whether a command line has `-o json`. It need not be valid, so the parser cannot be asked."""
    if next((word for word in words if not word.startswith("-")), "") == "launch":
        return False  # the options are its script's
    own = list(takewhile(lambda word: word != "--", words))
    form = ""
    for word, following in zip(own, [*own[1:], ""], strict=False):
        if option := _OUTPUT.fullmatch(word):
            form = option[1] or option[2] or following
    return form == Format.json


@contextmanager
def failure_as_json(words: Sequence[str]) -> Iterator[None]:
    """Print the failure of the command that runs inside, unless the command has printed data itself."""
    writes_before = data_writes()

    def report(failure: Failure) -> None:
        if data_writes() == writes_before and asks_for_json(words):
            emit_if_possible(as_json({"error": msgspec.to_builtins(failure)}))

    try:
        yield
    except SystemExit as ended:
        if ended.code not in _SILENT_EXITS:
            report(_failure_of(ended))
        raise
    except Exception as bug:
        report(Failure(code="internal", text=repr(bug), exit_code=Exit.ERROR.value, blockers=[]))
        raise


def _failure_of(ended: SystemExit) -> Failure:
    status = next((one for one in Exit if one == ended.code), Exit.ERROR)
    code, text = status.name.lower().replace("_", "-"), MEANINGS[status]
    blockers: list[Obstacle] = []
    match _handled_error(ended):
        case Refused() as refused:
            code, text = refused.code, refused.text
            blockers = [Obstacle(blocker.code, blocker.text) for blocker in refused.blockers]
        case ConfigError() as error:
            code, text = "config", str(error)
        case _ParserError() as mistake:
            text = mistake.format_message()
        case Exception() as error:
            text = str(error) or text
    return Failure(code=code, text=text, exit_code=status.value, blockers=blockers)


def _handled_error(ended: SystemExit) -> BaseException | None:
    """Return the error in whose handler the command, typer or `run` has exited, if there is one."""
    error = ended.__context__
    while error and not isinstance(error, GridctlError | _ParserError | OSError | MemoryError):
        error = error.__context__
    return error
