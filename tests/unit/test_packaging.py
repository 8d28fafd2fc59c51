"""The two pyproject.toml files and constraints.txt agree. `.ci/wheels` installs from them."""

import tomllib
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
CONSOLE = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
AGENT = tomllib.loads((ROOT / "agent/pyproject.toml").read_text())["project"]
both = pytest.mark.parametrize("project", [CONSOLE, AGENT], ids=lambda project: project["name"])


def requirements(project: dict[str, Any]) -> list[Requirement]:
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    return [Requirement(line) for group in groups for line in group]


@both
def test_no_requirement_has_a_name_of_ours(project: dict[str, Any]) -> None:
    names = {canonicalize_name(requirement.name) for requirement in requirements(project)}
    assert names & {CONSOLE["name"], AGENT["name"], "gridagent"} == set()


def test_the_bundled_agent_has_the_requirements_extras_and_command_of_the_separate_one() -> None:
    assert set(AGENT["dependencies"]) <= set(CONSOLE["dependencies"])
    assert AGENT["optional-dependencies"].items() <= CONSOLE["optional-dependencies"].items()
    assert AGENT["scripts"].items() <= CONSOLE["scripts"].items()


@both
def test_installing_beside_a_job_downgrades_none_of_its_packages(project: dict[str, Any]) -> None:
    """torchtitan is old on purpose (docs/start/install.md); the console's own extras are not for jobs."""
    extras = [name for name in AGENT["optional-dependencies"] if name != "torchtitan"]
    lines = project["dependencies"] + [
        line for name in extras for line in project["optional-dependencies"][name]
    ]
    assert [
        line
        for line in lines
        if any(bound.operator not in (">=", "!=") for bound in Requirement(line).specifier)
    ] == []


def test_the_manual_names_every_extra() -> None:
    page = (ROOT / "docs/start/install.md").read_text()
    assert [extra for extra in CONSOLE["optional-dependencies"] if f"`{extra}`" not in page] == []


def test_the_test_environment_has_every_optional_feature() -> None:
    extras = CONSOLE["optional-dependencies"]
    assert {*extras["objects"], *extras["serve"], *extras["checkpoints"]} <= set(extras["dev"])


@both
def test_every_requirement_is_pinned_within_its_range(project: dict[str, Any]) -> None:
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pairs = (line.split("==") for line in lines if line and not line.startswith("#"))
    pins = {canonicalize_name(name): version for name, version in pairs}
    for requirement in requirements(project):
        assert pins[canonicalize_name(requirement.name)] in requirement.specifier, requirement
