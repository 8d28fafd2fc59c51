"""The number of nodes that are out of service at one moment: a beta-binomial, because failures cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from numpy import float64
    from numpy.typing import NDArray

#: Below this the beta function loses more digits than the binomial is off by.
_CORRELATION_MIN = 1e-9


@dataclass(frozen=True)
class Down:
    """The distribution. Its arrays are indexed by a count of nodes, from 0 to `nodes`."""

    fraction: float
    correlation: float = 0.0  #: 0 gives the binomial

    def pmf(self, nodes: int) -> NDArray[float64]:
        """Return the share of the time with exactly so many nodes down."""
        import numpy as np
        from scipy.special import betaln, xlog1py, xlogy  # scipy.stats takes a second to import

        down = np.arange(nodes + 1.0)
        up = nodes - down
        if self.correlation < _CORRELATION_MIN or not 0 < self.fraction < 1:
            log = xlogy(down, self.fraction) + xlog1py(up, -self.fraction)
        else:
            weight = 1 / self.correlation - 1
            log = betaln(down + self.fraction * weight, up + (1 - self.fraction) * weight)
        log -= betaln(down + 1, up + 1)
        mass = np.exp(log - log.max())
        return np.asarray(mass / mass.sum())

    def exceeded(self, nodes: int) -> NDArray[float64]:
        """Return the share of the time in which a pool of each size is too small."""
        return above(self.pmf(nodes))

    def shortfall(self, nodes: int) -> NDArray[float64]:
        """Return the mean number of failed nodes without a spare, for a pool of each size."""
        return self.exceeded(nodes)[::-1].cumsum()[::-1]

    def quantile(self, nodes: int, confidence: float) -> int:
        """Return the smallest pool that is enough for this share of the time."""
        return enough(self.exceeded(nodes), confidence)


def above(values: NDArray[float64]) -> NDArray[float64]:
    """Return the sum of the values after each one. Summing from the end keeps small tails exact."""
    import numpy as np

    return np.append(values[:0:-1].cumsum()[::-1], 0.0)


def enough(exceeded: NDArray[float64], confidence: float) -> int:
    """Return the smallest pool that is exceeded seldom enough."""
    return int((exceeded <= 1 - confidence + 1e-12).argmax())
