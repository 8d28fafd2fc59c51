"""Absurd numbers and nesting on the command line."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from gridctl.cli.app import root, run
from gridctl.history import History, HistoryError
from gridctl.history.query.reader import DEPTH_MAX, depth


def parameters(command: Any) -> Iterator[tuple[Any, Any]]:
    yield from ((command, parameter) for parameter in command.params if parameter.name != "seed")
    for subcommand in getattr(command, "commands", {}).values():
        yield from parameters(subcommand)


def test_every_parameter_refuses_absurd_numbers() -> None:
    found = [one for command in typer.main.get_command(root).commands.values() for one in parameters(command)]
    assert len(found) > 20
    for command, parameter in found:
        for absurd in (10**30, -(10**30), float("nan")):
            with pytest.raises(typer.BadParameter, match="at most 1e\\+15"):
                parameter.callback(typer.Context(command), parameter, absurd)


def test_the_message_names_the_flag(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        run(["sql", "SELECT 1", "--limit", str(10**30)])
    assert "'--limit'" in capsys.readouterr().err


def test_deeply_nested_sql_is_refused_but_brackets_in_text_are_not_nesting(tmp_path: Path) -> None:
    assert depth("SELECT '((', 'it''s (', \"[[\" -- (((\n /* {{ */, f([1], (2))") == 2
    with pytest.raises(HistoryError, match=f"limit of {DEPTH_MAX} levels"):
        History(tmp_path).query("SELECT " + "[" * 900 + "1" + "]" * 900)
