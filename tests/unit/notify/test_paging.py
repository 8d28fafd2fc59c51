"""Whether PagerDuty pages a person, by its documented rules for keys, and the headers of mails."""

from email.utils import parsedate_to_datetime

import msgspec
import pytest

from gridctl.model.records import parse
from gridctl.notify import messages
from gridctl.notify.config import Config, Receiver, Route
from gridctl.notify.schedule import Notice, NoticeHistory, Subject, due
from gridctl.notify.send import build_mail

CONFIG = Config(
    receiver=[Receiver(name="page", kind="pagerduty", url="http://127.0.0.1:1", secret="key")],
    route=[Route(name="racks", receivers=["page"], group_by=["rack"], again_s=0)],
)


def subject(name: str, **more: object) -> Subject:
    labels = {
        "incident": name,
        "kind": "k",
        "severity": "fatal",
        "node": "n",
        "rack": "r",
        "job": "",
        "owner": "",
    }
    return Subject(labels=labels, title="t", opened_unix_s=0, **more)


class Service:
    """A trigger pages unless an unresolved alert has its key; other events need such an alert."""

    def __init__(self) -> None:
        self.alerts: dict[str, str] = {}
        self.pages = 0
        self.history = NoticeHistory()

    def sees(self, *subjects: Subject) -> None:
        for notice in due(1.0, {one.id: one for one in subjects}, CONFIG, self.history):
            events = messages.pagerduty_events(messages.render(notice, subjects), "key")
            for event in events * 2:  # as after a lost answer
                key, action = event["dedup_key"], event["event_action"]
                if action == "trigger" and key not in self.alerts:
                    self.alerts[key], self.pages = "triggered", self.pages + 1
                elif action == "acknowledge" and key in self.alerts:
                    self.alerts[key] = "acknowledged"
                elif action == "resolve":
                    self.alerts.pop(key, None)
            self.history.take(parse("notice", {**msgspec.to_builtins(notice), "state": "sent"}), 1.0)


@pytest.mark.parametrize("news", [[subject("i-1")], [subject("i-1", acked_by="ann"), subject("i-2")]])
def test_a_reopened_or_new_incident_pages_after_an_acknowledgement(news: list[Subject]) -> None:
    service = Service()
    service.sees(subject("i-1"))
    service.sees(subject("i-1", acked_by="ann"))
    service.sees(*news)
    assert service.pages == 2
    service.sees(*(subject(one.id, acked_by="ann") for one in news))
    assert set(service.alerts.values()) == {"acknowledged"}
    service.sees(*(subject(one.id, closed=True) for one in news))
    assert (service.alerts, service.pages) == ({}, 2)


def test_a_growing_group_pages_after_acknowledgements_in_pagerduty_and_leaves_nothing_open() -> None:
    service = Service()
    for count in range(1, 6):
        service.sees(*(subject(f"i-{n}") for n in range(count)))
        assert (service.pages, len(service.alerts)) == (count, min(count, 2))
        service.alerts = dict.fromkeys(service.alerts, "acknowledged")
    service.sees(*(subject(f"i-{n}", closed=True) for n in range(5)))
    assert service.alerts == {}


def test_a_mail_has_a_date_and_an_id_of_its_own() -> None:
    receiver = Receiver(name="m", kind="mail", url="smtp://127.0.0.1:1", sender="a@b", to=["c@d"])
    notices = [
        Notice(thread="i", route="r", receiver="m", event="grown", incidents=["i"], page=n) for n in (1, 2)
    ]
    first, second = (build_mail(receiver, messages.render(notice, [subject("i")])) for notice in notices)
    assert parsedate_to_datetime(first["Date"]).tzinfo is not None
    assert first["Message-ID"] != second["Message-ID"]
