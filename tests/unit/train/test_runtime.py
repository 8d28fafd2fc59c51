"""The training thread's mailbox."""

from types import SimpleNamespace

from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.process import Context
from gridagent.train.rank.runtime import Runtime


def test_a_spare_is_released_even_if_it_takes_its_rank_at_once():
    runtime, released = Runtime(Context(), RankState(), hello=None, enter_generation=None), []
    runtime.is_owner = False
    runtime.mailbox.jobs = SimpleNamespace(
        put=lambda job: job() if job else released.append(runtime.is_owner)
    )
    runtime.mailbox.cancel_stop(lambda: setattr(runtime, "is_owner", True))
    assert released == [True]
