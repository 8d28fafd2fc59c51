"""Find out whether a state from slots may lack a change. No process has looked since their basis."""

from collections.abc import Collection

from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.rank.inventory import RankState
from gridagent.train.slots.unchanged import FrozenWeights, untrained_parameters


class ProbeWatch:
    """Create it before the probe step. `frozen` names the weights that the slots took to be unchanged."""

    def __init__(self, state: RankState, frozen: Collection[str]) -> None:
        self._state = state
        self._frozen = FrozenWeights(
            {name: one for name, one in untrained_parameters(state) if name in frozen}
        )
        state.variables.look_for_misses()
        self._misses = state.variables.misses

    def check(self) -> None:
        """Raise `CheckpointError` if the step has changed what slots miss. So may the earlier steps."""
        self._state.variables.look_for_misses()
        if self._frozen.changed() or self._state.variables.misses != self._misses:
            raise CheckpointError("the script has begun to change a variable in a way that slots miss")
