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
    pages = _Pages(now_unix_s, incidents, subject_of, config, history)
    for cause in incidents.values():
        if cause.state == "open":
            pages.add_shared_cause(cause)
    for death in incidents.values():
        if death.kind == JOB_DIED and death.state == "open" and death.part_of in incidents:
            pages.attach_to_fault(death)
    return pages.chosen


class _Pages:
    """`chosen` begins with the incidents that are notified by themselves. All collections are by incident."""

    def __init__(
        self,
        now_unix_s: float,
        incidents: Mapping[str, Incident],
        subject_of: Callable[[Incident], Subject],
        config: Config,
        history: NoticeHistory,
    ) -> None:
        self._now_unix_s, self._incidents, self._config = now_unix_s, incidents, config
        self._subjects = subjects = {name: subject_of(incident) for name, incident in incidents.items()}
        self._routes = {n: route.name for n, s in subjects.items() if (route := config.route_for(s.labels))}
        self._silenced = {n for n in self._routes if history.silenced(subjects[n].labels, now_unix_s)}
        self._notifiable = {name for name in self._routes if not subjects[name].closed} - self._silenced
        self._handled = {name for name, subject in subjects.items() if HANDLED in subject.labels}
        self._notified = _notified(history, self._handled)
        self.chosen = {name: subjects[name] for name in incidents if not self._is_covered(incidents[name])}

    def _is_covered(self, incident: Incident) -> bool:
        """Return whether it is notified through another incident, at least for now."""
        cause = self._incidents.get(incident.part_of)
        if cause and cause.state == "open" and incident.id in cause.members:
            return True
        if incident.id in self._notified:
            return False
        if incident.members and not incident.reopened_by:  # a shared cause: its members represent it
            return True
        # It may yet turn out to share a cause with a like incident on its route.
        return (
            incident.like in self._notifiable
            and self._routes[incident.like] == self._routes.get(incident.id)
            and self._now_unix_s < incident.page_unix_s
        )

    def add_shared_cause(self, cause: Incident) -> None:
        """Let members represent it: those already notified, and the first on each route not yet reached."""
        members = [
            n for n in cause.members if n in self._incidents and self._incidents[n].part_of == cause.id
        ]
        representatives = [name for name in members if name in self._notified]
        reached = {self._routes.get(name) for name in representatives}
        for name in members:
            if name in self._notifiable and self._routes[name] not in reached:
                reached.add(self._routes[name])
                representatives.append(name)
        for name in representatives:
            self.chosen[name] = _representing(cause, self._subjects[name], self._config)

    def attach_to_fault(self, death: Incident) -> None:
        """Report a death as news of its fault. It also pages by itself, unless that reaches its receivers."""
        if not (threads := self._threads_for(death)):
            return
        name = next((n for n in threads if self._routes[n] == self._routes.get(death.id)), threads[0])
        fault, own = self.chosen.get(name, self._subjects[name]), self._subjects[death.id]
        self.chosen[name] = replace(fault, news={**fault.news, death.id: own.why}, closed=False)
        is_reached = _receivers(self._config, own) <= _receivers(self._config, fault)
        if is_reached and death.id not in self._notified:
            self.chosen.pop(death.id, None)

    def _threads_for(self, death: Incident) -> list[str]:
        """Return where it can be reported: its fault or one of that cause, at best one already notified."""
        fault = self._incidents[death.part_of]
        cause = self._incidents.get(fault.part_of)
        faults = [n for n in (fault.id, *(cause.members if cause else ())) if self._may_report(n, death)]
        if notified := [name for name in faults if name in self._notified]:
            return notified
        unsent = [name for name in faults if name in self._notifiable and not self._subjects[name].acked_by]
        return [name for name in unsent if name in self.chosen] or unsent

    def _may_report(self, fault: str, death: Incident) -> bool:
        """Return whether the fault pages somebody who may know of the dead job."""
        if fault not in self._routes or fault in self._handled or fault in self._silenced:
            return False
        return self._config.limit_of(self._subjects[fault].labels) in ("", death.tenant)


def _notified(history: NoticeHistory, handled: set[str]) -> set[str]:
    """Return the incidents in a thread. A notice that one was handled does not count once it pages."""
    begun = {(notice.route, name) for notice in history.begun.values() for name in notice.incidents}
    return {name for route, name in history.known | begun if route.endswith(NOTICES) == (name in handled)}


def _receivers(config: Config, subject: Subject) -> set[str]:
    route = config.route_for(subject.labels)
    return set(route.receivers if route else ())


def _representing(cause: Incident, member: Subject, config: Config) -> Subject:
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
