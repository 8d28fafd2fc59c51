"""Watch the weights that slots do not copy. Each slot peeks at them, and each basis reads all values."""

from collections.abc import Iterator, Mapping

from torch import Tensor

from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.peek import Peek
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import indexed
from gridagent.train.variables import arrays


def untrained_parameters(state: RankState) -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters that nothing is known to write to. An engine may write to any."""
    trained = {id(parameter) for optimizer in state.optimizers.values() for parameter in indexed(optimizer)}
    for name, module in state.modules.items() if not state.engines else ():
        for key, parameter in unwrap(module).named_parameters():
            is_idle = not parameter.requires_grad and id(parameter) not in trained
            if is_idle and arrays.memory(parameter) is not None:
                yield f"{name}/{key}", parameter


class FrozenWeights:
    """The parameters that no optimizer trains, by the names of their entries."""

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self._parameters = dict(parameters)
        self._versions = self._read_versions()
        self._checksums = self._read_checksums()
        self._peek = Peek(list(parameters.values()))

    @property
    def names(self) -> set[str]:
        return set(self._parameters)

    def is_of(self, parameters: Mapping[str, Tensor]) -> bool:
        """Return whether it watches exactly these."""
        own = self._parameters
        return own.keys() == parameters.keys() and all(own[name] is parameters[name] for name in own)

    def may_have_changed(self) -> bool:
        """Take a quick look."""
        return bool(self._parameters) and (
            self._read_versions() != self._versions or self._peek.has_changed()
        )

    def changed(self) -> set[str]:
        """Read all values, and return the names of those that are not as at first."""
        self._versions = self._read_versions()  # loading a state writes the same values again
        return {name for name, now in self._read_checksums().items() if now != self._checksums[name]}

    def _read_versions(self) -> list[int]:
        return list(map(arrays.version_of, self._parameters.values()))

    def _read_checksums(self) -> dict[str, str]:
        found = {name: arrays.memory(parameter) for name, parameter in self._parameters.items()}
        return {name: "freed" if data is None else checksum(data) for name, data in found.items()}
