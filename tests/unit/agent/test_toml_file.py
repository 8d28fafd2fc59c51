"""The loader of TOML files: encodings, syntax, limits, and the lines of keys."""

import tomllib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common import toml_text
from gridagent.common.toml_file import Document, TomlError

FILE = Path("f.toml")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends(tmp_path: Path, encoding: str, line_end: str) -> None:
    path = tmp_path / "f.toml"
    path.write_bytes('[a]\n# ü\nb = "ü"\n'.replace("\n", line_end).encode(encoding))
    document = Document(path)
    assert (document.table, document.where("a", "b")) == ({"a": {"b": "ü"}}, f"{path}, line 3")


def test_unreadable_files(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes("a = 1\n# für\n".encode("cp1252"))
    with pytest.raises(TomlError, match=r"line 2: .*save the file as UTF-8"):
        Document(tmp_path / "f")
    with pytest.raises(TomlError, match="Is a directory"):
        Document(tmp_path)
    with pytest.raises(TomlError, match="larger than 8 MiB"):
        Document(Path("/dev/zero"))


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("a = True", "in lower case"),
        ("a = 1h30m", "in quotes"),
        ("a = gpu-001", "in quotes"),
        ("a = \u201cx\u201d", "typographic"),
        ("a\u00a0= 1", "no-break"),
        ("a: 1", "key = value"),
        ("a = 0,5", "decimal point"),
        ('a = "C:\\Users"', "single quotes"),
        ("first = 2", "only once"),
    ],
)
def test_syntax_errors_get_advice(line: str, advice: str) -> None:
    with pytest.raises(TomlError, match=rf"f\.toml: .*line 2.*{advice}"):
        Document(FILE, f"first = 1\n{line}\n")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a = " + "[" * 5000 + "]" * 5000, "nested"),
        ("a = " + "{a=" * 5000 + "1" + "}" * 5000, "nested"),
        ("a = " + '["]",' * 5000, "nested"),
        ("a." * 5000 + "a = 1", "nested"),
        ("[" + '"a" . ' * 5000 + "a]", "nested"),
        ("a = " + "9" * 5000, "longer than"),
        ("[[a]]\n" * toml_text.ITEMS_MAX, "more than 400,000 keys"),
        ("#\n" * (toml_text.LINES_MAX + 1), "more than 500,000 lines"),
    ],
    ids=lambda text: text[:12],
)
def test_limits(text: str, words: str) -> None:
    with pytest.raises(TomlError, match=words):
        Document(FILE, text)


def test_strings_comments_and_numbers_count_against_no_limit() -> None:
    marks = "[{." * 2000
    text = f'a = \'{marks}\' # {marks}\nb = """\\"\n{marks}""""\nc = [{"1.5, " * 100}]\nd = \'{"x" * 5000}\''
    assert Document(FILE, text).table == tomllib.loads(text)


def test_lines_of_keys() -> None:
    lines = [
        "a = '''",
        "[[r]]",
        "'''",
        "[[r]]",
        "[[ r ]] # [x]",
        "l = [",
        " [1],",
        "]",
        "[[r.e]]",
        '"x=y" . z = {k = 1}',
    ]
    document = Document(FILE, "\n".join(lines))
    wanted = {("r", 0): 4, ("r", 1, "l", 0): 6, ("r", 1, "e", 0, "x=y", "z", "k"): 10, ("r", 1, "absent"): 5}
    assert {keys: document.where(*keys) for keys in wanted} == {
        k: f"f.toml, line {n}" for k, n in wanted.items()
    }
    assert document.where("absent") == "f.toml"


PIECES = ["a", "b", " = ", "1", "\n", "[", "]", "{", "}", '"', "'", '"""', "\\", "#", ".", ",", "\nc = 1\n"]


@given(st.lists(st.sampled_from(PIECES), max_size=14).map("".join))
def test_it_reads_what_tomllib_reads_and_finds_every_key(text: str) -> None:
    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        with pytest.raises(TomlError):
            Document(FILE, text)
    else:
        document = Document(FILE, text)
        assert document.table == table
        assert all(", line " in document.where(key) for key in table)


def test_lines_after_values_of_several_lines() -> None:
    nodes = "{name = 'n', gpus = [0]},\n" * 5000
    text = f'a = [\n{nodes}] # ],\nb = """\n[c]\nd = "x"\n"""\n\n# e = 1\n[c]\nd = 1'
    document = Document(FILE, text)
    assert [document.where(*keys) for keys in ("b", "c", "cd")] == [
        f"f.toml, line {line}" for line in (5003, 5009, 5010)
    ]


@pytest.mark.costly
def test_the_search_for_lines_gives_up_on_a_huge_value_that_often_seems_to_end() -> None:
    document = Document(FILE, "a = 1\nb = '''\n" + "]\n" * 100_000 + "'''\nc = 1")
    assert (document.where("a"), document.where("c")) == ("f.toml, line 1", "f.toml")
