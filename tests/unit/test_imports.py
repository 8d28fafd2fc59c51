"""Start-up time depends on imports, so these tests check them by name, in fresh interpreters."""

import graphlib
import json
import subprocess
import sys

import grimp
import pytest

HEAVY = {
    "torch",
    "textual",
    "duckdb",
    "httpx",
    "aiohttp",
    "keyring",
    "numpy",
    "scipy",
    "pynvml",
    "amdsmi",
    "rich",
    "yaml",
    "cryptography",
}

RUN_A_PROGRAM = """
import contextlib, importlib, io, json, sys
module, *arguments = sys.argv[1:]
sys.argv = ["program", *arguments]
out = io.StringIO()
with contextlib.redirect_stdout(out), contextlib.suppress(SystemExit):
    importlib.import_module(module).main()
print(json.dumps({"out": out.getvalue(), "modules": sorted(sys.modules)}))
"""

IMPORT_THE_TRAINING_SIDE = """
import importlib, json, pkgutil, sys
import torch, torch.distributed, torch.distributed.fsdp, torch.distributed.checkpoint.state_dict, msgspec
import cryptography.hazmat.primitives.ciphers.aead
before = set(sys.modules)
import gridagent.train
for module in pkgutil.walk_packages(gridagent.train.__path__, "gridagent.train."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
print(json.dumps(sorted(set(sys.modules) - before)))
"""


def heavy(modules: list[str]) -> set[str]:
    return HEAVY & {name.split(".")[0] for name in modules}


def fresh(code: str, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", code, *arguments], capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("arguments", [["--help"], ["version"], ["swap", "--help"], ["help", "exit-codes"]])
def test_gridctl_help_imports_nothing_heavy(arguments: list[str]) -> None:
    seen = json.loads(fresh(RUN_A_PROGRAM, "gridctl.cli", *arguments))
    assert seen["out"].strip()
    assert heavy(seen["modules"]) == set()


def test_gridagent_help_imports_nothing_heavy() -> None:
    seen = json.loads(fresh(RUN_A_PROGRAM, "gridagent.cli", "--help"))
    assert "serve" in seen["out"]
    assert heavy(seen["modules"]) == set()


def test_importing_the_command_line_imports_nothing_heavy() -> None:
    modules = json.loads(fresh("import json, sys, gridctl.cli.app; print(json.dumps(sorted(sys.modules)))"))
    assert heavy(modules) == set()


def test_a_command_imports_no_other_command() -> None:
    modules = json.loads(fresh(RUN_A_PROGRAM, "gridctl.cli", "version"))["modules"]
    mine = {name.rpartition(".")[2] for name in modules if name.startswith("gridctl.cli.")}
    assert mine == {
        "about",
        "app",
        "commands",
        "confirm",
        "context",
        "exits",
        "failure",
        "output",
        "page",
        "pager",
    }


def test_asking_the_controller_imports_nothing_heavy() -> None:
    modules = json.loads(
        fresh("import json, sys, gridctl.client.spawn; print(json.dumps(sorted(sys.modules)))")
    )
    assert heavy(modules) | {"asyncio", "logging"} & set(modules) == set()


def test_the_training_side_brings_only_torch_msgspec_and_cryptography() -> None:
    new = json.loads(fresh(IMPORT_THE_TRAINING_SIDE))
    foreign = {name for name in new if name.split(".")[0] not in sys.stdlib_module_names}
    packages = (
        "torch msgspec cryptography gridagent.train gridagent.wire gridagent.job gridagent.inject"
        " gridagent.common.local gridagent.common.network gridagent.node.exits gridagent.node.users"
        " gridagent.node.output"
    ).split()
    modules = (
        "errors common.notice common.plural common.redact common.script common.duration common.log_level"
        " common.backoff common.log_lines common.read_variables common.lanes.marks"
        " common.host.fsync common.host.reserve common.host.open_files common.host.memory"
        " node.checkpoint.keys node.checkpoint.hashes node.checkpoint.snapshot_file node.checkpoint.rpc"
        " runner.reports runner.options runner.restarts.borrowed runner.hook runner.containers runner.tree"
        " runner.placement.detect runner.placement.notices runner.placement.exit_barrier"
        " runner.placement.place"
    ).split()
    unexpected = {
        name
        for name in foreign
        if not any(f"{name}.".startswith(f"{package}.") for package in packages)
        if not any(f"gridagent.{module}.".startswith(f"{name}.") for module in modules)
    }
    assert unexpected == set()


def test_no_modules_import_each_other_in_a_circle():
    """Imports under TYPE_CHECKING and inside functions count too. import-linter checks only the layers."""
    graph = grimp.build_graph("gridctl", "gridagent", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) > 500
