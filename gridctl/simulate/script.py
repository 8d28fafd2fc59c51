"""Turn a scenario into time-ordered actions, each of which changes the fleet's state."""

from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Protocol, TypeVar

from gridctl.simulate.actors import Actor, Job
from gridctl.simulate.story import EVER, Crowd, Line, Patch, Silence, Span, Story

Lasting = TypeVar("Lasting", Patch, Silence)
Act = Callable[[], None]
#: (time, affected nodes or job, action)
Acts = list[tuple[float, tuple[str, ...], Act]]


class Standing(Protocol):
    """The fleet state that actions change."""

    named: dict[str, Actor]
    jobs: dict[str, Job]
    dense: dict[str, Actor]

    def tell(self, line: Line) -> None: ...

    def boot(self, t_s: float, actor: Actor) -> None: ...

    def crowd(self, crowd: Crowd) -> None: ...


def written(story: Story, stage: Standing) -> Acts:
    """Return the actions in time order. A patch or silence is removed one second after its end."""
    actions: Acts = []
    for patch in story.patches:
        _while(actions, patch, stage.named[patch.node].patches)
    for silence in story.silences:
        _while(actions, silence, stage.named[silence.node].silences)
    for span in story.away:
        actions.append((span.begin, (span.name, span.by), partial(_leave, stage, span)))
        actions.append((span.end, (span.name, span.by), partial(_return, stage, span)))
    for span in story.dense:
        actions.append((span.begin, (span.name,), partial(_look, stage, span.name, 1)))
        actions.append((span.end, (span.name,), partial(_look, stage, span.name, -1)))
    for member, spans in (("stopped", story.ended), ("hung", story.pauses), ("no_number", story.no_numbers)):
        for span in spans:
            job, names = stage.jobs[span.name], (span.name,)
            actions.append((span.begin, names, partial(job.change, member, 1, span.begin)))
            actions.append((span.end, names, partial(job.change, member, -1, span.end)))
    actions += [(t_s, (node,), partial(stage.boot, t_s, stage.named[node])) for t_s, node in story.boots]
    actions += [(crowd.t, (), partial(stage.crowd, crowd)) for crowd in story.crowds]
    actions += [(line.t, (line.node,), partial(stage.tell, line)) for line in story.lines]
    return sorted((action for action in actions if action[0] < EVER), key=itemgetter(0))


def _while(acts: Acts, what: Lasting, held: list[Lasting]) -> None:
    acts.append((what.begin, (what.node,), partial(held.append, what)))
    acts.append((what.end + 1.0, (what.node,), partial(held.remove, what)))


def _look(stage: Standing, name: str, more: int) -> None:
    actor = stage.named[name]
    actor.dense += more
    if actor.dense:
        stage.dense[name] = actor
    else:
        stage.dense.pop(name, None)


def _leave(stage: Standing, span: Span) -> None:
    """Move the node's ranks to the spare; without a spare the job continues smaller."""
    actor = stage.named[span.name]
    actor.rank = None
    if span.by and actor.own_rank:
        stage.named[span.by].rank = actor.own_rank


def _return(stage: Standing, span: Span) -> None:
    actor = stage.named[span.name]
    actor.rank = actor.own_rank
    if span.by:
        stage.named[span.by].rank = None
