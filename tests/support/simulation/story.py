"""What a story is made of. `seeds` makes stories up, and `stories` has those with a name."""

from collections.abc import Callable
from dataclasses import dataclass

from support.simulation.faults import Faults
from support.simulation.job import Job
from support.simulation.script import Script

#: The steps of a script that trains until its story is over.
ENDLESS = 10**9
Strike = Callable[[Job, Faults], None]


@dataclass
class Story:
    """A job, and the function that strikes it once it trains."""

    script: Script
    nodes: int
    spares: int
    strike: Strike
    #: It lasts at least so long, and until the job has ended or has trained for a minute without a fault.
    length_s: float = 0.0
    is_continued: bool = False
    rungs: tuple[str, ...] | None = None  #: by which its faults must be recovered, in order
    says: tuple[str, ...] = ()  #: what its log must have, where no check can tell
    never_says: tuple[str, ...] = ()
