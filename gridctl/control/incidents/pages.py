"""Choose which incidents are notified: one for each shared cause and route, in the name of all its members.

Every member is routed by its own labels, so a cause that concerns two teams reaches both, once each.
A job's death is reported in the thread of the fault that caused it.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.model.cluster.hostlist import compress
from gridctl.model.runs import Incident
from gridctl.notify.config import HANDLED, NOTICES, Config
from gridctl.notify.schedule import NoticeHistory, Subject


def subjects_to_notify(
    now_unix_s: float,
    incidents: Mapping[str, Incident],
    subject_of: Callable[[Incident], Subject],
    config: Config,
    history: NoticeHistory,
) -> dict[str, Subject]:
    """Return the subjects for `schedule.due`. `incidents`: all that are open or in a thread, by id."""
    subjects = {name: subject_of(incident) for name, incident in incidents.items()}
    routes = {
        name: route.name
        for name, subject in subjects.items()
        if (route := config.route_for(subject.labels)) is not None
    }
    handled = {name for name, subject in subjects.items() if HANDLED in subject.labels}
    begun = {(notice.route, name) for notice in history.begun.values() for name in notice.incidents}
    # A notice that it was handled does not count once it pages.
    told = {name for route, name in history.known | begun if route.endswith(NOTICES) == (name in handled)}
    audible = {
        name
        for name in routes
        if not subjects[name].closed and not history.silenced(subjects[name].labels, now_unix_s)
    }
    chosen = dict(subjects)
    for name, incident in incidents.items():
        cause = incidents.get(incident.part_of)
        shared = cause is not None and cause.state == "open" and name in cause.members
        follows = incident.like in audible and routes[incident.like] == routes.get(name)
        waits = follows and now_unix_s < incident.page_unix_s and name not in told
        has_speakers = incident.members and not (incident.reopened_by or name in told)
        if shared or waits or has_speakers:
            del chosen[name]
    for cause in incidents.values():
        if cause.state != "open":
            continue
        members = [name for name in cause.members if name in subjects and incidents[name].part_of == cause.id]
        speakers = [name for name in members if name in told]
        reached = {routes[name] for name in speakers if name in routes}
        for name in members:
            if name in audible and routes[name] not in reached:
                reached.add(routes[name])
                speakers.append(name)
        chosen |= {name: _speaking_for(cause, subjects[name], config) for name in speakers}
    for name, death in incidents.items():
        if death.kind != JOB_DIED or death.state != "open" or not (fault := incidents.get(death.part_of)):
            continue
        cause = incidents.get(fault.part_of)
        kin = [other for other in (fault.id, *(cause.members if cause else ())) if other in routes]
        kin = [other for other in kin if other not in handled]
        kin = [other for other in kin if config.limit_of(subjects[other].labels) in ("", death.tenant)]
        heard = [other for other in kin if not history.silenced(subjects[other].labels, now_unix_s)]
        unsent = [other for other in heard if other in audible and not subjects[other].acked_by]
        carriers = [other for other in heard if other in told] or [o for o in unsent if o in chosen] or unsent
        if not carriers:
            continue
        carrier = next((other for other in carriers if routes[other] == routes.get(name)), carriers[0])
        subject = chosen.get(carrier, subjects[carrier])
        chosen[carrier] = replace(subject, news={**subject.news, name: subjects[name].why}, closed=False)
        if name not in told and _receivers(config, subjects[name]) <= _receivers(config, subject):
            chosen.pop(name, None)
    return chosen


def _receivers(config: Config, subject: Subject) -> set[str]:
    route = config.route_for(subject.labels)
    return set(route.receivers if route else ())


def _speaking_for(cause: Incident, member: Subject, config: Config) -> Subject:
    """Return a member's subject with the state of the whole cause. It keeps its id: receivers know it."""
    if config.limit_of(member.labels):
        cause = replace(cause, title=member.title)
        first = "one cause, which other nodes or jobs share: see `gridctl incidents`"
    else:
        first = f"one cause, incident {cause.id}: {compress(cause.nodes) or 'several jobs'}"
    return replace(
        member,
        title=cause.title,
        why=[first, *member.why],
        acked_by=member.acked_by or cause.acked_by,
        closed=False,
    )
