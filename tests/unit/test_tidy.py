"""Rules of style for which ruff has no check."""

import ast
import re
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


def is_condition(node):
    text = ast.unparse(node)
    is_named_so = re.search(r"(^|\.)_?(is|has|are|may|can)_\w+$", text) is not None
    return isinstance(node, ast.Compare) or text.startswith(("not ", "bool(", "any(", "all(")) or is_named_so


def is_sequence(node):
    is_text = isinstance(node, ast.Constant) and isinstance(node.value, str | bytes)
    return is_text or isinstance(node, ast.List | ast.Tuple | ast.ListComp | ast.JoinedStr)


@pytest.mark.costly
def test_no_text_or_list_is_multiplied_by_a_condition():
    """`if` says the same, and is understood at the first reading."""
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in python_files(*SHIPPED)
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult)
        if is_sequence(node.left) and is_condition(node.right)
    ]
    assert found == []


def test_no_test_waits_blindly():
    """Training scripts may: they pace their steps."""
    paths = [path for path in python_files("tests") if "jobs" not in path.relative_to(ROOT).parts]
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
