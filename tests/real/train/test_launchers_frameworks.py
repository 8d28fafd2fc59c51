"""The examples, each under the launcher that its users have, through a swap and a kill."""

from contextlib import closing

import pytest

from support.fleets.agents import DEADLINE_S
from support.fleets.drill import supervised
from support.fleets.launched import LaunchedFleet, accelerate, c10d, static
from support.fleets.scripts import EXAMPLES, FRAMEWORKS, Script, ScriptDrill, ScriptFleet

CASES = {
    "trainer": (Script(EXAMPLES / "train_trainer.py", auto=True), c10d("--max-restarts=1")),
    "lightning": (Script(EXAMPLES / "train_lightning.py", auto=True), static()),
    "accelerate": (Script(EXAMPLES / "train_accelerate.py"), accelerate),
}


class Fleet(LaunchedFleet, ScriptFleet):
    modules, ranks_by_node, form = FRAMEWORKS, (1, 1, 1), "no-python"


class LaunchedDrill(ScriptDrill):
    def bury(self, *ranks: int) -> None:
        """Forget the dead ranks without waiting: their launchers keep running."""
        self.run.left += [self.run.ranks.pop(rank) for rank in ranks]


@pytest.mark.matrix
@pytest.mark.parametrize("name", CASES)
def test_a_swap_and_a_kill(name: str) -> None:
    with closing(Fleet()) as fleet:
        script, fleet.line = CASES[name]
        with supervised(LaunchedDrill(fleet, script)) as it:
            launchers = [holder.process for holder in it.run.ranks.values()]
            it.swap(rank=1)
            it.recover(rank=0, node=4)
            it.assert_identical()
            assert [launcher.wait(DEADLINE_S) for launcher in launchers] == [0, 0, 0]
