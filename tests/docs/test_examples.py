"""The manual's examples are read by the product's own parsers. test_run.py runs those that it can."""

import re
import tomllib

import pytest
import typer
import yaml

from gridagent import cli as agent
from gridagent.common.home import Home as AgentHome
from gridctl.cli.app import root
from gridctl.control.hosted import settings
from gridctl.home import Home
from gridctl.trust.authority import Authority
from support.manual import BLOCKS, DOCS, PAGES, ROOT, blocks, simple_commands

TREE = typer.main.get_command(root)
TASKS = ("start", "train", "operate", "deploy", "security")


def each(found):
    return pytest.mark.parametrize("block", found, ids=str)


def parse_gridctl(words, command=TREE, parent=None):
    context = command.make_context(command.name, list(words), parent)
    if hasattr(command, "commands") and (rest := [*context._protected_args, *context.args]):
        _, inner, rest = command.resolve_command(context, rest)
        parse_gridctl(rest, inner, context)


def parse(line):
    """Parse each call of the two programs in a line of shell. Choices of values are checked too."""
    for words in simple_commands(line.replace("$?", "0")):
        words = [re.sub(r"(^|(?<==))\$[A-Z_]+$", "1", word) for word in words]
        for at, word in enumerate(words[:-1]):
            if word == "gridagent" and "systemctl" not in words:
                agent._parser().parse_args(words[at + 1 :])
            elif word == "gridctl" and (at == 0 or re.fullmatch(r"--|do|sudo|[A-Z_]+=.*", words[at - 1])):
                parse_gridctl(words[at + 1 :])


@each(blocks("console", "sh"))
def test_commands_parse(block):
    assert block.commands
    for line in block.commands:
        parse(line)


@pytest.mark.parametrize(
    "line",
    [
        "gridctl swap aply P --bogus",
        "gridctl cordon",
        "A=b gridctl nodes -o xml",
        "true | gridctl jobs a b",
        "srun gridagent exec --jobb x -- python train.py",
    ],
)
def test_a_wrong_command_is_found(line):
    with pytest.raises((SystemExit, typer.BadParameter.__base__)):
        parse(line)


@each(blocks("toml"))
def test_configuration_loads_without_a_warning(block, tmp_path):
    assert tomllib.loads(block.text)
    assert block.title, 'name its file, as in ```toml title="policy.toml"'
    (tmp_path / "fleet.toml").write_text('[fleet]\nname = "prod"\n')
    (tmp_path / block.title).write_text(block.text)
    if "[attestation]" in block.text:  # which needs the TPM makers' CAs
        Authority.ephemeral(tmp_path / "trust", "prod")
        (tmp_path / "trust/ca.crt").rename(tmp_path / "trust/endorsement.pem")
    if block.title == "agent.toml":
        (home := AgentHome(tmp_path)).config()
        assert home.config_warnings == []
    else:
        checks = settings.validate(Home.at(tmp_path))
        assert block.title in [f"{check.what}.toml" for check in checks]
        assert [check.text for check in checks if check.state != "ok"] == []


@each(blocks("python"))
def test_python_compiles(block):
    compile(block.text, str(block), "exec")


@each(blocks("yaml"))
def test_yaml_loads(block):
    assert yaml.safe_load(block.text)


@each([block for block in BLOCKS if block.title and block.language != "toml"])
def test_a_copy_equals_its_file(block):
    (file,) = (DOCS / "examples").rglob(block.title)
    assert block.text == file.read_text(encoding="utf-8")


@each([block for block in BLOCKS if block.mark.startswith("run:")])
def test_the_named_test_exists(block):
    file, name = block.mark.removeprefix("run: ").split("::")
    assert f"def {name}(" in (ROOT / file).read_text(encoding="utf-8")


def test_every_task_has_an_example_that_is_run():
    shown = {block.page for block in BLOCKS if block.mark}
    assert [page for page in PAGES if page.parent.name in TASKS and page not in shown] == []


def test_every_mark_belongs_to_a_block():
    marks = sum(page.read_text(encoding="utf-8").count("<!-- run") for page in PAGES)
    assert marks == sum(bool(block.mark) for block in BLOCKS)
