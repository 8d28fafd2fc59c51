"""A job finishes although torch or its framework has renamed any one private name that gridagent uses.

The name is changed in a copy of our code, which to us is the same. The release's number stays, so no
self-test runs first: these jobs have only the way down.
"""

import ast
import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from support.ci import rotation
from support.fleets.one_line import NO_WARM_PYTHON, SESSION, TRAINER, Training, workstation
from support.fleets.planting import plant, status_after_restarts

#: Each script, and the packages whose names it tests.
SCRIPTS = {
    "session": (SESSION, ["torch"]),
    "trainer": (TRAINER, ["transformers.trainer", "accelerate"]),
    "lightning": (TRAINER.with_name("train_lightning.py"), ["lightning"]),
}
STEPS = 8
_PRIVATE = re.compile(r"\b_[A-Za-z]\w*")
#: Notes each function of gridagent that is called, and each module that is imported.
TRACING = """\
import sys, threading
def note(frame, _event, _argument, seen=set(), record=open("called", "a", buffering=1)):
    code = frame.f_code
    if "/planted/" in code.co_filename and id(code) not in seen:
        seen.add(id(code))
        record.write(f"{code.co_filename}:{code.co_firstlineno}\\n")
import torch.distributed, torch._dynamo
"""


def names_of(package: str) -> set[str]:
    """Return the private names in a package's source and stubs, which describe its C++ parts."""
    top, _, module = package.partition(".")
    folder = Path(find_spec(top).origin).parent
    files = [*folder.glob(f"{module}*.py")] if module else [*folder.rglob("*.py"), *folder.rglob("*.pyi")]
    return {name for file in files for name in _PRIVATE.findall(file.read_text(errors="replace"))}


def foreign_uses(function: ast.AST) -> set[str]:
    """Return the private names that a function or a module's top level looks up in other objects."""
    found = set()
    unread = list(ast.iter_child_nodes(function))
    while unread:
        node = unread.pop()
        if isinstance(node, ast.FunctionDef):
            continue
        unread += ast.iter_child_nodes(node)
        if isinstance(node, ast.Attribute):
            owner = node.value.id if isinstance(node.value, ast.Name) else ""
            if owner not in ("self", "cls", *sys.stdlib_module_names):
                found.add(node.attr)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            found.update(_PRIVATE.findall(ast.unparse(node)))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            found.update(node.value.split())
    return set(filter(_PRIVATE.fullmatch, found))


def reached_names(folder: Path, script: Path) -> set[str]:
    """Return the private names in the code that a healthy job runs. No other can make it fail."""
    with workstation(folder, is_quiet=True) as machine:
        Training(folder, script, 2).stop_at(STEPS)
        copy = plant(machine)
        entrance = copy / "train" / "__init__.py"
        start = "threading.settrace(note); sys.settrace(note)"
        entrance.write_text(f"exec({TRACING + start!r}, {{}})\n{entrance.read_text()}")
        assert machine.launch("--nproc-per-node=2", NO_WARM_PYTHON).status() == 0
    called = set((folder / "called").read_text().split("\n"))
    names = set()
    for file in {line.rpartition(":")[0] for line in called if line}:
        module = ast.parse(Path(file).read_text())
        names |= foreign_uses(module)
        for node in ast.walk(module):
            if isinstance(node, ast.FunctionDef):
                first_line = min(one.lineno for one in (node, *node.decorator_list))
                names |= foreign_uses(node) if f"{file}:{first_line}" in called else set()
    return names


def outcome_without(name: str, folder: Path, script: Path) -> str:
    """Return the level at which the job finishes, or what has gone wrong."""
    with workstation(folder, is_quiet=True) as machine:
        training = Training(folder, script, 2)
        training.stop_at(STEPS)
        copy = plant(machine)
        for file in [*copy.glob("train/**/*.py"), *copy.glob("inject/**/*.py")]:
            source = file.read_text()
            if (changed := re.sub(rf"\b{name}\b", f"{name}_as_it_was", source)) != source:
                file.write_text(changed)
        launcher = machine.launch("--nproc-per-node=2", NO_WARM_PYTHON)
        status = status_after_restarts(launcher)
        if status or training.step() != STEPS - 1:
            return f"FAILS with {status}, at step {training.step()}: see {folder}"
        return ["finishes", *re.findall(r"(?:report|works at) the level (\w+)", launcher.log)][-1]


@pytest.mark.rotating
@pytest.mark.timeout(4 * 3600)
@pytest.mark.parametrize("kind", SCRIPTS)
def test_the_job_finishes_without_any_one_private_name(request, tmp_path, kind) -> None:
    """Each name costs a job. So with `--turn` they rotate too, and NAMES in the environment selects some."""
    script, packages = SCRIPTS[kind]
    (tmp_path / "traced").mkdir()
    names = reached_names(tmp_path / "traced" / "work", script) & set().union(*map(names_of, packages))
    assert len(names) > 10
    print(kind, *sorted(names), flush=True)
    if (turn := request.config.getoption("--turn")) is not None:
        names = {name for name in names if rotation.is_due(name, turn // rotation.TURNS)}
    outcomes = {}
    for name in os.environ.get("NAMES", "").split() or sorted(names):
        (tmp_path / name).mkdir()
        outcomes[name] = outcome_without(name, tmp_path / name / "work", script)
        print(f"{kind} without {name}: {outcomes[name]}", flush=True)
    assert {name: text for name, text in outcomes.items() if text.startswith("FAILS")} == {}
