"""How often the controller polls a node."""

from hypothesis import given
from hypothesis import strategies as st

from gridctl.control.fleet.polling.poller import JITTER, PAUSE_S_MAX, POLL_S, pause_s

CHANCES = st.floats(0, 1, exclude_max=True)
SILENCES = st.integers(0, 10**6)


def test_backoff_grows_with_each_failed_poll_up_to_a_limit() -> None:
    assert [pause_s(silences, 0.0) for silences in (0, 1, 2, 3, 4, 5, 6)] == [2, 2, 4, 8, 16, 30, 30]


@given(SILENCES, CHANCES)
def test_jitter_shortens_the_pause_by_at_most_a_quarter(silences: int, chance: float) -> None:
    longest = pause_s(silences, 0.0)
    assert POLL_S <= longest <= PAUSE_S_MAX
    assert longest * (1 - JITTER) <= pause_s(silences, chance) <= longest


@given(SILENCES, CHANCES)
def test_another_failed_poll_never_shortens_the_pause(silences: int, chance: float) -> None:
    assert pause_s(silences, chance) <= pause_s(silences + 1, chance)
