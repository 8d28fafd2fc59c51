"""Skipping most lines of a large log does not change the diagnosis, and the log is read once."""

from collections.abc import Iterator
from itertools import cycle

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.diagnose.hardware import Reader
from gridctl.diagnose.input import normalise
from gridctl.diagnose.input import text as sifting
from gridctl.diagnose.input.prefilter import Sieve, containing, form_of
from gridctl.diagnose.input.text import lines_with
from gridctl.model.health.diagnosis import InputText
from gridctl.rules.tables import builtin
from support.marks import first_in_ci
from support.samples.hardware_lines import lines as hardware_lines
from support.samples.log_lines import LITERALS, in_pieces
from support.samples.log_lines import lines as any_lines

DULL = (
    "Feb 22 16:24:{n:02} n7 systemd[1]: Started Session {n} of user root.",
    'Feb 22 16:24:{n:02} n7 kubelet[22]: level=info msg="SyncLoop" pod="web-{n:x}" event={{"ID":"{n:x}"}}',
    "Feb 22 16:24:{n:02} n7 kernel: [ {n}.5] eth{n}: link becomes ready, {n} queues, {n} rings",
)
#: Common in real logs but rare in tests: long lines, NULs, carriage returns, colours, blank lines.
HOSTILE = (
    "x" * 9000,
    "a, " * 3000,
    " " * 500,
    "\0",
    "\r",
    "\x1b[31m",
    "\ufeff",
    "é\u2028",
    "[" * 50,
    "0, 1, 2",
)
PARTS = 8  #: of the sample lines, of which CI checks one
lines = st.one_of(
    any_lines,
    hardware_lines(),
    st.sampled_from(HOSTILE),
    st.builds(lambda line, n: line.format(n=n), st.sampled_from(DULL), st.integers(0, 59)),
)
texts = st.builds(
    lambda lines, end, last: end.join(lines) + last,
    st.lists(lines, max_size=40),
    st.sampled_from(("\n", "\n", "\r\n")),
    st.sampled_from(("", "\n")),
)


def diagnosis_json(given: list[InputText]) -> bytes:
    return msgspec.json.encode(diagnose(given))


def diagnosis_json_unfiltered(given: list[InputText]) -> bytes:
    """Diagnose without skipping any line."""
    with pytest.MonkeyPatch.context() as patch:
        numbers = Sieve.numbers
        patch.setattr(
            Sieve,
            "numbers",
            lambda sieve, piece: ([range(piece.count("\n") + 1)] * 2, numbers(sieve, piece)[1]),
        )
        return diagnosis_json(given)


@settings(suppress_health_check=[HealthCheck.too_slow], deadline=None)
@given(st.lists(st.tuples(texts, st.sets(st.integers(0, 60))), min_size=1, max_size=3))
def test_skipping_lines_changes_nothing(inputs: list[tuple[str, set[int]]]) -> None:
    given = [InputText(f"m{n}", in_pieces(text, cuts)) for n, (text, cuts) in enumerate(inputs)]
    assert diagnosis_json(given) == diagnosis_json_unfiltered(given)


@pytest.mark.costly
@pytest.mark.parametrize("part", first_in_ci(*range(PARTS)))
def test_every_relevant_line_is_found_in_a_large_log(part: int) -> None:
    """Test the lines one at a time, so that none masks another."""
    dull = "\n".join(line.format(n=n) for n in range(7) for line in DULL)
    for line, wrapper in zip(LITERALS[part::PARTS], cycle(("{}", "[ 17.25] {}", "{}\r"))):
        given = [InputText("m", f"{dull}\n{wrapper.format(line)}\n{DULL[0]}\n")]
        assert diagnosis_json(given) == diagnosis_json_unfiltered(given), line


@given(st.text(), st.text(alphabet=st.characters(exclude_characters="\n")), st.text())
def test_the_sieve_finds_every_line_that_contains_a_word(before: str, word: str, after: str) -> None:
    sieve = Sieve([containing(word)])
    text = f"{before}{word}{after}"
    for _ in range(2):  # the second time forms are known
        assert before.count("\n") in sieve.numbers(text)[0][0]
    assert form_of(text).count("\n") == text.count("\n")


@pytest.mark.parametrize("word", ["Got ", "nobody has declared this"])
def test_matching_lines_beyond_the_cache_limit_are_still_read(
    word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sifting, "_HELD_CHARS_MAX", 100)
    monkeypatch.setattr(sifting, "_SHARE_CHARS_MIN", 0)
    monkeypatch.setattr(normalise, "_PIECE_CHARS", 10)
    pieces = [f"{n} {word}\n{n}\n" for n in range(50)]
    sifted = Reader(builtin()).read(InputText("m", lambda: iter(pieces)))
    assert list(lines_with(sifted, word)) == [f"{n} {word}" for n in range(50)]


def test_a_log_without_faults_is_read_once() -> None:
    """A layer that rereads the whole log would take as long as all other layers together."""
    ends = 0

    def pieces() -> Iterator[str]:
        nonlocal ends
        yield "".join(f"{line.format(n=n)}\n" for n in range(60) for line in DULL) * 100
        ends += 1
        yield DULL[0].format(n=0)

    diagnose([InputText("m", pieces)])
    assert ends == 1
