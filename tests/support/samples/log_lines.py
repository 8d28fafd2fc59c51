"""Generate log lines of every kind that `diagnose` reads."""

import ast
import json
from collections.abc import Callable, Iterator
from pathlib import Path

from hypothesis import strategies as st

from support.samples.checkpoint_documents import JSON as CHECKPOINTS
from support.samples.fleet_documents import JSON as FLEETS
from support.samples.slurm_documents import JSON as NODES

FORMS = (
    "{}",
    "[ 17.25] {}",
    "Feb 22 16:24:18 n7 kernel: {}",
    "12: {}",
    '{{"t": 5, "host": "n7", "line": "{}"}}',
)
NOISE = (
    '[   12.5] audit: type=1400 audit(1.1:4): apparmor="ALLOWED" operation="open" pid=5',
    "3: iteration 7/ 500 | lm loss: 2.1 | grad norm: 0.3 | link rank state, gpu",
    "",
    "   ",
    "a,b,c",
)


def literals() -> list[str]:
    """Collect the lines written out in the diagnose tests: a real one of every supported kind."""
    found: dict[str, None] = {}
    tests, here = Path(__file__).parents[2] / "unit/diagnose", Path(__file__).parent
    for path in sorted([*tests.glob("test_*.py"), *here.glob("*_lines.py"), here / "kernel_logs.py"]):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.JoinedStr):
                parts = [part.value if isinstance(part, ast.Constant) else "7" for part in node.values]
                found |= dict.fromkeys("".join(map(str, parts)).split("\n"))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                found |= dict.fromkeys(node.value.split("\n"))
    return [line for line in found if len(line) > 12]


LITERALS = [
    *literals(),
    "3: iteration 7/ 500 | lm loss: nan | grad norm: 0.3",
    "[ 1.0] infiniband mlx5_2: dump_cqe:273:(pid 7): WC error: 12, Message: transport retry counter exceeded",
]
records = st.one_of(CHECKPOINTS, FLEETS, NODES)
json_lines = st.builds(json.dumps, records, indent=st.sampled_from((None, None, 1)))
log_lines = st.builds(
    lambda form, line, n: form.format(line.replace("{n}", str(n))),
    st.sampled_from(FORMS),
    st.sampled_from(LITERALS),
    st.integers(0, 99),
)
lines = st.one_of(log_lines, log_lines, json_lines, st.sampled_from(NOISE), st.text(max_size=20))


def in_pieces(text: str, cuts: set[int]) -> Callable[[], Iterator[str]]:
    """Split the text after the given line numbers."""
    *before, last = text.split("\n")
    ended = [*(f"{line}\n" for line in before), last]

    def pieces() -> Iterator[str]:
        held = ""
        for number, line in enumerate(ended):
            held += line
            if number in cuts and held.endswith("\n"):
                yield held
                held = ""
        if held:
            yield held

    return pieces
