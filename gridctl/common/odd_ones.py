"""Compare like things, and name those that differ from most. Pure."""

from collections import Counter
from collections.abc import Hashable, Mapping
from statistics import median
from typing import Generic, NamedTuple, TypeVar

_Name = TypeVar("_Name")
_Value = TypeVar("_Value", bound=Hashable)


class Difference(NamedTuple, Generic[_Name, _Value]):
    """What more than half of the things have, and those that have something else."""

    usual: _Value
    odd: dict[_Name, _Value]


def odd_ones(values: Mapping[_Name, _Value]) -> Difference[_Name, _Value] | None:
    """Return the difference; None if all are equal, or if no value is that of most."""
    for usual, count in Counter(values.values()).most_common(1):
        if count < len(values) < 2 * count:
            return Difference(usual, {name: value for name, value in values.items() if value != usual})
    return None


def far_ones(values: Mapping[_Name, float], distance: float) -> Difference[_Name, float] | None:
    """Like `odd_ones`, for measurements. The odd lie `distance` from the median, and most within half."""
    if not values:
        return None
    usual = median(values.values())
    near = sum(abs(value - usual) <= distance / 2 for value in values.values())
    odd = {name: value for name, value in values.items() if abs(value - usual) >= distance}
    return Difference(usual, odd) if odd and 2 * near > len(values) else None
