"""With `-o json`, stdout has the command's own output or else its error, and never both."""

import json
from pathlib import Path
from typing import Any

import pytest

from gridagent.wire import Blocker
from gridctl.cli.app import run
from gridctl.cli.exits import Exit
from gridctl.cli.failure import asks_for_json, failure_as_json
from gridctl.cli.output import emit
from gridctl.errors import Refused


@pytest.fixture(autouse=True)
def _empty_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRIDCTL_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def printed(line: str, capsys: pytest.CaptureFixture[str]) -> tuple[Any, str, str]:
    with pytest.raises(SystemExit) as ended:
        run(line.split())
    return ended.value.code, *capsys.readouterr()


@pytest.mark.parametrize(
    ("line", "code", "exit_code"),
    [
        ("--read-only freeze --yes --reason x", "read-only", Exit.REFUSED),
        ("policy show nothing", "unknown-kind", Exit.NOT_FOUND),
        ("nodes --nothing", "usage", Exit.USAGE),
        ("run show", "usage", Exit.USAGE),
        ("--context nowhere nodes", "usage", Exit.USAGE),
    ],
)
def test_an_error_is_printed_with_its_code(
    line: str, code: str, exit_code: Exit, capsys: pytest.CaptureFixture[str]
) -> None:
    status, out, err = printed(f"{line} -o json", capsys)
    assert printed(line, capsys) == (status, "", err), "stderr and the exit code are those of a table"
    error = json.loads(out)["error"]
    assert (error["code"], error["exit_code"], status) == (code, exit_code, exit_code)
    assert error["text"] in err


def test_a_bad_file_has_a_code_of_its_own(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "fleet.toml").write_text("[")
    status, out, _ = printed("uncordon n1 --yes --reason x -o json", capsys)
    assert (status, json.loads(out)["error"]["code"]) == (Exit.USAGE, "config")


def test_a_failed_check_prints_only_its_own_document(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = printed("doctor -o json", capsys)
    assert (status, type(json.loads(out))) == (Exit.NOT_VERIFIED, list)


def refuse(data: str) -> None:
    with failure_as_json(["swap", "n1", "-o", "json"]):
        emit(data)
        try:
            raise Refused("no-spare", "too few", (Blocker("other-user", "not yours", True),))
        except Refused:
            raise SystemExit(Exit.REFUSED) from None


def test_a_refusal_has_its_blockers_unless_data_came_first(capsys: pytest.CaptureFixture[str]) -> None:
    blockers = [{"code": "other-user", "text": "not yours"}]
    error = {"code": "no-spare", "text": "too few", "exit_code": 3, "blockers": blockers}
    for data, document in (("[]", []), ("", {"error": error})):
        with pytest.raises(SystemExit):
            refuse(data)
        assert json.loads(capsys.readouterr().out) == document


def test_a_bug_is_printed_too_and_keeps_its_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(KeyError), failure_as_json(["nodes", "-ojson"]):
        raise KeyError("n1")
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "internal"


def test_only_gridctls_own_option_counts() -> None:
    own = ("x -o json", "x -ojson", "x --output json", "x --output=json", "x -yo json", "x -o csv -o json")
    others = ("", "x -o", "x -o yaml", "x --out json", "x -o json -o csv")
    others += ("demo -- python x -o json", "launch python x -o json")
    assert [line for line in (*own, *others) if asks_for_json(line.split())] == list(own)
