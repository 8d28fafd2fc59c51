"""The steps that a spare runs against fake process groups before it can take a rank over."""

from gridagent.train.data.feeds import Feeds
from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.process import Context
from gridagent.train.step.ddp import bind_bucket_views

#: Steps by which a warm-up may be prolonged.
_WARMUP_EXTRA_STEPS = 3


class WarmUp:
    """A spare's warm-up. In a process that starts with its rank, it never runs."""

    def __init__(self, context: Context, state: RankState) -> None:
        self._context = context
        self._state = state
        self._ddp = state.replicas
        spare = context.warms_up_for
        self.is_running = spare is not None
        self._steps_min = spare.warmup_steps if spare else 0
        self._steps_done = 0

    def is_past_first_step(self) -> bool:
        """Return whether the warm-up is running and has ended a step."""
        return self.is_running and self._steps_done > 0

    def step_ended(self, feeds: Feeds) -> None:
        """Count a step, and end the warm-up once the loaders and DDP are ready or have had enough steps."""
        self._steps_done += 1
        if self._steps_done < self._steps_min:
            return
        rehearsed = feeds.rehearse()  # always, even if the buckets are never rebuilt
        is_overdue = self._steps_done >= self._steps_min + _WARMUP_EXTRA_STEPS
        if is_overdue or (rehearsed and self._buckets_rebuilt()):
            self._finish()

    def buckets(self) -> str:
        """Return DDP's rebuilt bucket layout, e.g. "5 4,3 2 1 0". "," separates buckets, ";" DDP modules."""
        layouts = []
        for module in self._ddp:
            data = module._get_ddp_logging_data()
            layouts.append(str(data.get("rebuilt_per_bucket_param_indices", "")))
        return ";".join(layouts)

    def _buckets_rebuilt(self) -> bool:
        """Return whether DDP reports the job's rebuilt buckets yet. A static graph needs one more step."""
        for module in self._ddp:
            if module._has_rebuilt_buckets and module.logger:  # else DDP reports them a forward pass later
                module.logger.set_runtime_stats_and_log()
        spare = self._context.spare
        return spare is None or self.buckets() == spare.buckets

    def _finish(self) -> None:
        self.is_running = False
        bind_bucket_views(self._state)
        if spare := self._context.spare:
            self._context.registry.catch_up(spare.groups, spare.groups_made)
        self._state.poison()
        self._context.startup.warm.set()
