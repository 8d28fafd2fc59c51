"""Exponential back-off."""

#: Far beyond any limit, and far from the overflow of a float.
_DOUBLINGS_MAX = 64


def backoff_s(failures: int, first_s: float, max_s: float) -> float:
    """Return the pause after so many failures in a row.

    It is `first_s` up to the first failure, and doubles with each further one, up to `max_s`.
    """
    doublings = min(max(failures - 1, 0), _DOUBLINGS_MAX)
    return min(first_s * 2.0**doublings, max_s)
