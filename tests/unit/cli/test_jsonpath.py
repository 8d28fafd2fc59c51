"""Templates as kubectl's users type them."""

import contextlib
import random

import pytest

from gridctl.cli.jsonpath import Template
from gridctl.errors import UsageError

NODES = [{"name": "n1", "up": True, "gpus": [0, 1], "a.b/c": "\x1b"}, {"name": "n2", "up": False, "gpus": []}]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        *((t, "n1 n2") for t in ("{.items[*].name}", "{[*].name}", "{.[*].name}", "{..name}", "$[*].name")),
        ("last: {.items[-1:].name}", "last: n2"),
        ("{.items[0]['name', 'gpus']}", "n1 [0,1]"),
        ('{.items[?(@.name=="n2")].up}', "false"),
        ("{.items[?(@.up==true)].name}{.none}", "n1"),
        (r"""{range .items[*]}{.name}{'\t'}{range .gpus[*]}{@},{end}{"}\n"}{end}""", "n1\t0,1,}\nn2\t}\n"),
        ("{range ..name}<{.}>{end}", "<n1><n2>"),
        (r"{.items[0].a\.b/c}", r"\x1b"),
    ],
)
def test_templates(template: str, expected: str) -> None:
    assert Template(template).render(NODES) == expected


@pytest.mark.parametrize("template", ["", "{.a", "{end}", "{range .a}", "{.a[}", r'{"\q"}'])
def test_mistakes_are_refused(template: str) -> None:
    with pytest.raises(UsageError, match="jsonpath"):
        Template(template)


def test_any_template_is_refused_or_prints_no_control_character() -> None:
    chance = random.Random(1)
    pieces = [*"{}[]().*@$'\"?:,0 ~|", "..", ".items", "name", "==", "range ", "}{end", "[*]", "[?(@"]
    for _ in range(3000):
        with contextlib.suppress(UsageError):
            text = "".join(chance.choices(pieces, k=chance.randrange(7)))
            assert Template(f"{{{text}}}").render(NODES).isprintable()
