"""What an action applies to: find it from a typed command, and describe it."""

from collections.abc import Iterator, Sequence
from typing import Any

from gridagent.common.plural import plural
from gridctl.actions import slurm
from gridctl.actions.registry import VERBS, find
from gridctl.actions.verb import FLEET, Verb
from gridctl.errors import UsageError
from gridctl.model.cluster import hostlist
from gridctl.model.display.live import FleetPicture
from gridctl.tui.views.base import Subject

#: Kinds that the console knows all of, or that must be on screen. The controller checks other names.
_LISTED = (FLEET, "node", "job", "incident", "run", "plan", "reset")
_HOSTS = ("node", slurm.NODE, slurm.POOL_NODE)


def resolve(
    word: str, rest: list[str], picture: FleetPicture, selected: Sequence[Subject]
) -> tuple[Verb[Any], list[Subject], list[str]]:
    """Return the action, subjects and values of `WORD [NAME] [VALUE ...]`. Raises `UsageError`."""
    verbs = [verb for verb in VERBS if verb.name == word]
    first = verbs[0]
    if all(verb.on == FLEET for verb in verbs):
        return first, [Subject(FLEET, FLEET)], rest[rest[:1] == [FLEET] :]
    if first.together and not (rest and first.params):
        return first, _hosts(first, rest) or [s for s in selected if s.kind == first.on], []
    if not rest and first.on == "approval" and (team := picture.team):
        if not team.pending:
            raise UsageError("nothing waits for approval")
        rest = [min(team.pending, key=lambda approval: approval.who == team.caller.name).id]
    if not rest:
        raise UsageError(f"{word}: missing name; usage: :{word} NAME")
    name, *values = rest
    return *_by_name(verbs, name, picture, selected), values


def _by_name(
    verbs: Sequence[Verb[Any]], name: str, picture: FleetPicture, selected: Sequence[Subject]
) -> tuple[Verb[Any], list[Subject]]:
    first, word = verbs[0], verbs[0].name
    known = [*(subject for subject in selected if subject.name == name), *_named(name, picture)]
    for subject in known:
        if verb := find(word, subject.kind):
            return verb, [subject]
    is_host = name in picture.nodes or bool(set(name) & set("[,"))
    for verb in verbs:
        if verb.on in _HOSTS and is_host:
            return verb, _hosts(verb, [name])
    if name.startswith("p-") and not known:
        raise UsageError(f"review the plan first: :runbook {name}")
    if len(verbs) == 1 and first.on not in _LISTED:
        return first, [Subject(first.on, name)]
    if known:
        raise UsageError(f"{word} {name[:40]!a}: applies only to: {' or '.join(verb.on for verb in verbs)}")
    raise UsageError(f"unknown name {name[:40]!a}")


def _named(name: str, picture: FleetPicture) -> Iterator[Subject]:
    if name == FLEET:
        yield Subject(FLEET, FLEET)
    if name in picture.nodes:
        yield Subject("node", name)
    yield from (Subject("run", name, run.node) for run in picture.runs if run.id == name)
    yield from (Subject("incident", name) for incident in picture.incidents if incident.id == name)
    yield from (Subject("maintenance", name) for row in picture.maintenances or () if row.id == name)
    yield from (Subject("job", name) for job in picture.jobs if job.name == name)


def _hosts(verb: Verb[Any], words: Sequence[str]) -> list[Subject]:
    if any(word.startswith("-") for word in words):
        raise UsageError(
            f"usage: :{verb.name} HOSTLIST; for options, run `gridctl {verb.command.split()[0]}`"
        )
    try:
        return [Subject(verb.on, name) for name in hostlist.expand(" ".join(words))] if words else []
    except ValueError as error:
        raise UsageError(f"{verb.name}: {error}") from None


def describe(subject: Subject, picture: FleetPicture) -> list[str]:
    """Describe the subject's location and state."""
    name = subject.typed if subject.kind in ("plan", "reset", "run") else subject.name
    if subject.kind == "approval" and picture.team and (approval := picture.team.find(name)):
        return approval.lines()
    if row := picture.nodes.get(name):
        ranks = f", ranks {' '.join(row.ranks[:8])}" if row.ranks else ", no ranks"
        return [f"{subject.name}: node {row.name}, rack {row.rack or '-'}, {row.state}, {row.verdict}{ranks}"]
    if incident := next((i for i in picture.incidents if i.id == name), None):
        severity = incident.severity or "-"
        return [f"{name}: {incident.state}, {severity}, node {incident.node}: {incident.title}"]
    if subject.kind == FLEET:
        return [f"{plural(len(picture.nodes), 'node')}, {plural(len(picture.jobs), 'job')}"]
    return []
