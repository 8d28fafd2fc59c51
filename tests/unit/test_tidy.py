"""Rules of style for which ruff has no check."""

import ast
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SHIPPED = ("agent/gridagent", "gridctl")


def python_files(*folders):
    found = sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    assert found
    return found


def sleeps_outside_loops(node, in_loop=False):
    """Yield the line of each `time.sleep` call that is not inside a polling loop."""
    if isinstance(node, ast.Call) and ast.unparse(node.func) in {"time.sleep", "sleep"} and not in_loop:
        yield node.lineno
    in_loop = in_loop or isinstance(node, ast.While | ast.For)
    for child in ast.iter_child_nodes(node):
        yield from sleeps_outside_loops(child, in_loop)


def test_digits_of_patterns_are_ascii():
    """The short form also matches Arabic digits, and int() reads them: "Xid ٧٩" would be an Xid 79."""
    assert [path for path in python_files(*SHIPPED) if rb"\d" in path.read_bytes()] == []


def test_a_program_runs_only_after_its_definitions():
    """Tests that import the module would not notice a name that is defined too late."""
    guard = '\nif __name__ == "__main__":'
    ends = {path: path.read_text(encoding="utf-8").rpartition(guard) for path in python_files(*SHIPPED)}
    assert [path for path, (_, found, end) in ends.items() if found and re.search(r"\n\S", end)] == []


@pytest.mark.costly
def test_no_function_is_tangled():
    from radon.visitors import ComplexityVisitor

    found = {
        f"{path.relative_to(ROOT)}:{function.name}": function.complexity
        for path in python_files(*SHIPPED)
        for block in ComplexityVisitor.from_code(path.read_text(encoding="utf-8")).blocks
        for function in (block, *getattr(block, "closures", ()))
        if function.letter != "C"
    }
    assert len(found) > 1000
    assert {name: count for name, count in found.items() if count > 25} == {}


@pytest.mark.matrix
def test_mypy_rejects_what_is_multiplied_by_a_condition(tmp_path):
    """`make types` applies this plugin to all shipped code."""
    allowed = ["text * count", "count * 0.5", "Mask() * flag", "flag * Mask()"]
    rejected = [
        "text * flag",
        "flag * text",
        "'s' * (count > 1)",
        "b'x' * flag",
        "[text] * (not text)",
        "(1, 2) * flag",
        "2 * flag",
        "flag * 0.5",
        "text * (count and flag)",
        "text *= flag",
        "items *= flag",
    ]
    lines = [
        "class Mask:",
        "    def __mul__(self, other: bool) -> 'Mask': return self",
        "    def __rmul__(self, other: bool) -> 'Mask': return self",
        "def sample(text: str, items: list[int], count: int, flag: bool) -> None:",
        *(f"    {line}" for line in allowed + rejected),
    ]
    (plugin,) = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["mypy"][
        "plugins"
    ]
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nplugins = {ROOT / plugin}\n")
    command = [sys.executable, "-m", "mypy", "-c", "\n".join(lines)]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    numbers = re.findall(r":([0-9]+): error: .*multiplied-by-bool", ended.stdout)
    assert [lines[int(number) - 1].strip() for number in numbers] == rejected, ended


def test_no_test_waits_blindly():
    """Training scripts may: they pace their steps. The simulation sleeps on its virtual clock."""
    paths = [
        path
        for path in python_files("tests")
        if not {"jobs", "scripts", "simulation"} & {*path.relative_to(ROOT).parts}
    ]
    texts = {path: text for path in paths if "sleep(" in (text := path.read_text(encoding="utf-8"))}
    assert [(path, n) for path, text in texts.items() for n in sleeps_outside_loops(ast.parse(text))] == []


def test_every_environment_variable_is_documented() -> None:
    page = (ROOT / "docs/reference/variables.md").read_text(encoding="utf-8")
    pattern = re.compile(r"\b(?:GRIDCTL|GRIDAGENT)_[A-Z][A-Z_]*[A-Z]\b")
    used = {
        found
        for path in python_files(*SHIPPED)
        for found in pattern.findall(path.read_text(encoding="utf-8"))
    }
    documented = set(pattern.findall(page))
    assert sorted(used - documented) == [], "add it to docs/generate/variables.py"
    assert [name for name in documented - used if not name.startswith("GRIDAGENT_QUORUM_")] == []
