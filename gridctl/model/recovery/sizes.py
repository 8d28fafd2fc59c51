"""A job's size over time, and a plan that changes it."""

import msgspec

from gridagent.common.plural import plural
from gridctl.model.display.units import elapsed


class Resize(msgspec.Struct, frozen=True, kw_only=True):
    """A restart on another number of ranks."""

    ranks_from: int
    ranks_to: int


class SizeChange(msgspec.Struct, frozen=True, kw_only=True):
    """The value of `size` in a journal note: how many ranks the job has been seen with, from now on."""

    ranks: int  #: 0: it has ended
    full_ranks: int
    gpus_per_rank: int = 1


class SmallerSpan(msgspec.Struct, frozen=True, kw_only=True):
    """A time in which a job ran on fewer ranks than its full size."""

    job: str
    from_unix_s: float
    until_unix_s: float
    ranks: int
    full_ranks: int

    @property
    def lost_s(self) -> float:
        """How much training at the full size it has cost, if throughput follows the number of ranks."""
        return (self.until_unix_s - self.from_unix_s) * (1 - self.ranks / self.full_ranks)


def smaller_text(spans: list[SmallerSpan]) -> str:
    """Describe one job's spans, oldest first."""
    sizes = ", then ".join(
        f"{plural(span.ranks, 'rank')} for {elapsed(span.until_unix_s - span.from_unix_s)}"
        for span in spans[-4:]
    )
    earlier = f" (and smaller {plural(len(spans) - 4, 'time')} before)" if len(spans) > 4 else ""
    lost = elapsed(sum(span.lost_s for span in spans))
    return f"{sizes}{earlier}, which cost about {lost} of training at full size"
