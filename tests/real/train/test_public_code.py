"""Public training code survives a swap and a kill, and writes what it writes without gridctl."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from support.fleets.forkserver import JOBS
from support.fleets.scripts import FRAMEWORKS, Script, ScriptFleet, script

PUBLIC = Path(sys.prefix) / "public"
pytestmark = [pytest.mark.rotating, pytest.mark.skipif(not PUBLIC.exists(), reason="make .venv/public")]
SCRIPTS = [
    Script(JOBS / "public_trainers.py", ("trl",), auto=True, world=2),
    Script(JOBS / "public_trainers.py", ("sentences",), auto=True, world=2),
    Script(JOBS / "public_timm.py", world=2),
    Script(JOBS / "public_diffusers.py", world=2),
]


@pytest.fixture(scope="module")
def fleet():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", f"{PUBLIC}:{JOBS}")
        with closing(
            ScriptFleet(("without_vision_ops", *FRAMEWORKS, "datasets", "peft", "timm", "diffusers"))
        ) as made:
            yield made


@pytest.mark.parametrize("which", SCRIPTS, ids=str)
def test_a_swap_and_a_kill(fleet, which):
    with script(fleet, which) as it:
        it.swap(rank=0)
        it.recover(rank=1, node=4)
        it.assert_identical()
