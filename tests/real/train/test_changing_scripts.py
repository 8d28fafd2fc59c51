"""Scripts whose state and structure change in training survive a swap and a kill."""

from contextlib import closing

import pytest

from support.fleets.forkserver import JOBS
from support.fleets.scripts import Script, ScriptFleet, script
from support.generated_scripts import generate
from support.marks import in_rotation

KINDS = {
    "trainer": ("clipping", "metrics", "dated"),
    "lightning": ("dated", "groups", "growing"),
    "loop": ("scaler", "subgroup", "dated"),
}


def changing(name, *kinds):
    return Script(JOBS / f"changing_{name}.py", kinds, auto=name != "loop")


@pytest.fixture(scope="module")
def fleet():
    with closing(ScriptFleet()) as made:
        yield made


@pytest.mark.rotating
@pytest.mark.parametrize(
    "which",
    [
        changing("loop", *KINDS["loop"]),
        *(changing(name, *KINDS[name]) for name in ("trainer", "lightning")),
        *(changing(name, kind) for name, kinds in KINDS.items() for kind in kinds),
    ],
    ids=str,
)
def test_rank_0_is_swapped_and_another_is_killed(fleet, which):
    with script(fleet, which) as it:
        it.swap(rank=0)
        it.recover(rank=1, node=4)
        it.assert_identical()
        saved = (it.run.folder / "dated").rglob("*.*")
        assert len({path.relative_to(it.run.folder).parts[1] for path in saved}) == ("dated" in which.args)


@pytest.mark.rotating
def test_a_spare_has_the_jobs_pythonpath(tmp_path):
    (tmp_path / "only_on_the_path.py").write_text("SCALE = 3.0")
    which = Script(JOBS / "changing_loop.py", ("imported",), world=2, env=(("PYTHONPATH", str(tmp_path)),))
    with closing(ScriptFleet(modules=())) as fleet, script(fleet, which) as it:
        it.swap(rank=1)
        it.recover(rank=0, node=4)
        it.assert_identical()


@pytest.mark.matrix
@pytest.mark.parametrize("seed", [0, *in_rotation(*range(1, 10))])
def test_a_generated_script_survives_a_swap_and_a_kill(fleet, tmp_path, seed):
    (path := tmp_path / "train.py").write_text(generate(seed, hidden=False).text)
    with script(fleet, Script(path, world=2)) as it:
        it.swap(rank=seed % 2, phase=seed % 7)
        it.recover(rank=1, phase=seed * 3 % 7, node=4)
        it.assert_identical()
