"""The distribution that an input's range stands for."""

from typing import Any

from gridctl.finops.figure import Figure
from gridctl.finops.inputs import Input

#: The score of the ends of a 90 % range, in standard deviations.
END = 1.6448536269514722


def at_score(one: Input, figure: Figure, score: Any) -> Any:
    """Each side of the central value is half a lognormal, or half a normal if the range starts at 0."""
    import numpy as np

    end, far = np.where(score < 0, figure.low, figure.high), np.abs(score) / END
    value = (
        figure.value * (end / figure.value) ** far
        if figure.low
        else figure.value + (end - figure.value) * far
    )
    return np.clip(value, min(one.least, figure.low), max(one.highest, figure.high))
