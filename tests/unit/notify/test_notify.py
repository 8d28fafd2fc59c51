"""Who is notified of what and when: incidents played through `due`, and the rendered messages."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.errors import ConfigError
from gridctl.model.records import parse
from gridctl.notify import messages
from gridctl.notify.config import Config, load
from gridctl.notify.schedule import Notice, NoticeHistory, Subject, due

CONFIG = msgspec.convert(
    {
        "receiver": [
            {"name": "page", "kind": "webhook", "url": "http://127.0.0.1:1"},
            {"name": "lead", "kind": "webhook", "url": "http://127.0.0.1:1"},
            {"name": "chat", "kind": "slack", "url": "http://127.0.0.1:1"},
        ],
        "route": [
            {
                "name": "rack",
                "match": {"rack": "r9*"},
                "receivers": ["page"],
                "group_by": ["rack"],
                "wait_s": 30.0,
                "again_s": 100.0,
            },
            {
                "name": "grave",
                "severity_min": "critical",
                "receivers": ["page", "chat"],
                "escalate": [{"after_s": 900.0, "receivers": ["lead"]}],
            },
            {"name": "rest", "receivers": ["chat"]},
        ],
        "owner": [{"job": "llm-*", "owner": "team-a"}],
    },
    Config,
)


class Simulation:
    """Incidents, and receivers that take everything unless they are down."""

    def __init__(self) -> None:
        self.now_s = 1000.0
        self.subjects: dict[str, Subject] = {}
        self.past = NoticeHistory()
        self.sent: list[str] = []
        self.down: set[str] = set()

    def opens(self, name: str, severity: str = "critical", node: str = "n1", rack: str = "r1") -> None:
        labels = {"incident": name, "kind": "ecc", "severity": severity, "node": node, "rack": rack}
        self.subjects[name] = Subject(
            labels={**labels, "job": "", "owner": ""}, title=f"ecc on {node}", opened_unix_s=self.now_s
        )

    def change(self, name: str, **members: Any) -> None:
        self.subjects[name] = msgspec.structs.replace(self.subjects[name], **members)

    def silence(self, until_s: float, **match: str) -> None:
        about = {"what": "silence", "id": "s1", "match": match, "until_unix_s": until_s}
        self.past.take(parse("audit", {**about, "who": "ann", "reason": "work"}), self.now_s)

    def run(self, seconds: float = 1.0) -> list[str]:
        """Advance the clock and return the notices sent meanwhile."""
        before, end_s = len(self.sent), self.now_s + seconds
        while self.now_s < end_s:
            self.now_s += 1.0
            for notice in due(self.now_s, self.subjects, CONFIG, self.past):
                if notice.receiver in self.down:
                    self.past.take(
                        parse("notice", {**msgspec.to_builtins(notice), "state": "failed"}), self.now_s
                    )
                    continue
                level = f"+{notice.escalation}" if notice.escalation else ""
                self.sent.append(f"{notice.receiver}: {notice.event}{level} {' '.join(notice.incidents)}")
                self.past.take(parse("notice", {**msgspec.to_builtins(notice), "state": "sent"}), self.now_s)
        return self.sent[before:]


def test_one_notice_when_an_incident_opens_and_one_when_it_closes() -> None:
    sim = Simulation()
    sim.opens("i1")
    assert sim.run(600) == ["page: opened i1", "chat: opened i1"]
    sim.change("i1", title="ecc on n1 and more symptoms", why=["a", "b"])
    assert sim.run(100) == []
    sim.change("i1", closed=True)
    assert sim.run(600) == ["chat: closed i1", "page: closed i1"]
    assert (sim.past.threads, sim.past.known) == ({}, set())
    sim.change("i1", closed=False)
    assert sim.run(10) == ["page: opened i1", "chat: opened i1"], "it was opened again"


def test_an_acknowledgement_notifies_everyone_and_stops_escalation() -> None:
    sim = Simulation()
    sim.opens("i1")
    sim.run(800)
    sim.change("i1", acked_by="ann")
    assert sim.run(5000) == ["chat: acked i1", "page: acked i1"]
    sim.change("i1", closed=True)
    assert sim.run(10) == ["chat: closed i1", "page: closed i1"]


def test_an_unacknowledged_incident_is_escalated() -> None:
    sim = Simulation()
    sim.opens("i1")
    sim.run(899)
    assert sim.run(10) == ["lead: opened+1 i1"]
    sim.change("i1", acked_by="ann")
    assert sim.run(10) == ["chat: acked i1", "lead: acked i1", "page: acked i1"]


def test_a_receiver_that_is_down_is_retried_and_delays_no_other() -> None:
    sim = Simulation()
    sim.down = {"page"}
    sim.opens("i1")
    assert sim.run(100) == ["chat: opened i1"]
    sim.down = set()
    assert sim.run(100) == ["page: opened i1"]


def test_escalation_happens_even_if_the_first_notice_was_never_delivered() -> None:
    sim = Simulation()
    sim.down = {"page", "chat"}
    sim.opens("i1")
    assert sim.run(890) == []
    assert sim.run(20) == ["lead: opened+1 i1"]
    sim.down = set()
    assert sim.run(10) == ["page: opened i1", "chat: opened i1"]
    sim.down = {"page", "chat", "lead"}
    sim.opens("i2")
    sim.run(100)
    sim.change("i2", closed=True)
    sim.past.take(parse("incident", {"incident": "i2", "state": "closed"}), sim.now_s)
    assert sim.past.undelivered == {}


def test_the_escalation_timer_starts_after_a_silence() -> None:
    sim = Simulation()
    sim.silence(sim.now_s + 5000, node="n1")
    sim.opens("i1")
    assert sim.run(5100) == ["page: opened i1", "chat: opened i1"], "nobody had a chance to acknowledge"


def test_a_receiver_that_missed_the_opening_gets_no_closing_notice() -> None:
    sim = Simulation()
    sim.down = {"page"}
    sim.opens("i1")
    sim.run(100)
    sim.change("i1", closed=True)
    sim.down = set()
    assert sim.run(100) == ["chat: closed i1"]


def test_an_incident_handled_before_the_first_notice_sends_nothing() -> None:
    sim = Simulation()
    sim.opens("i1", rack="r9")
    sim.run(10)
    sim.change("i1", closed=True)
    sim.opens("i2")
    sim.change("i2", acked_by="ann")
    assert sim.run(100) == []


def test_an_incident_lost_from_a_damaged_journal_does_not_block_others() -> None:
    sim = Simulation()
    sim.opens("i1")
    sim.run()
    del sim.subjects["i1"]
    sim.opens("i2")
    assert sim.run() == ["page: opened i2", "chat: opened i2"]


def test_a_rack_is_one_notice_and_one_more_when_it_grows() -> None:
    sim = Simulation()
    sim.opens("i1", node="n1", rack="r9")
    sim.run(20)
    sim.opens("i2", node="n2", rack="r9")
    assert sim.run(60) == ["page: opened i1 i2"], "the group waits 30 s for more"
    sim.opens("i3", node="n3", rack="r9")
    sim.opens("i4", node="n4", rack="r9b")
    assert sim.run(300) == ["page: opened i4", "page: grown i1 i2 i3"]
    sim.change("i1", closed=True)
    assert sim.run(100) == []
    sim.change("i2", closed=True)
    sim.change("i3", acked_by="ann")
    assert sim.run(100) == ["page: acked i1 i2 i3"]


def test_an_incident_that_worsens_goes_to_its_new_route() -> None:
    sim = Simulation()
    sim.opens("i1", severity="warning")
    assert sim.run(10) == ["chat: opened i1"]
    sim.change("i1", labels={**sim.subjects["i1"].labels, "severity": "fatal"})
    assert sim.run(10) == ["page: opened i1", "chat: opened i1"]
    sim.change("i1", closed=True)
    assert sorted(sim.run(10)) == ["chat: closed i1", "chat: closed i1", "page: closed i1"]


def test_incidents_still_open_are_sent_when_a_silence_ends() -> None:
    sim = Simulation()
    sim.silence(sim.now_s + 100.0, node="n1 n7")
    sim.opens("i1")
    sim.opens("i2", node="n2")
    assert sim.run(99) == ["page: opened i2", "chat: opened i2"]
    assert sim.run(10) == ["page: opened i1", "chat: opened i1"]
    sim.silence(sim.now_s + 5000.0, node="n*")
    assert sim.run(2000) == [], "nobody is escalated to"
    sim.change("i1", closed=True)
    assert sim.run(10) == ["chat: closed i1", "page: closed i1"], "closing is sent despite the silence"


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["open", "ack", "close", "reopen", "worse", "down", "up", "wait"]), st.integers(0, 3)
    ),
    max_size=40,
)


@pytest.mark.costly
@given(STEPS)
@settings(deadline=None)
def test_no_notice_is_sent_twice_and_notices_eventually_stop(steps: list[tuple[str, int]]) -> None:
    sim = Simulation()
    for what, number in steps:
        name = f"i{number}"
        known = name in sim.subjects
        if what == "open" and not known:
            sim.opens(name, severity="warning", node=f"n{number}", rack=("r1", "r9")[number % 2])
        elif what == "ack" and known:
            sim.change(name, acked_by="ann")
        elif what in ("close", "reopen") and known:
            sim.change(name, closed=what == "close", acked_by="")
        elif what == "worse" and known:
            sim.change(name, labels={**sim.subjects[name].labels, "severity": "fatal"})
        elif what in ("down", "up"):
            sim.down = {"page"} if what == "down" else set()
        sim.run(40)
        assert due(sim.now_s, sim.subjects, CONFIG, sim.past) == due(
            sim.now_s, sim.subjects, CONFIG, sim.past
        )
    sim.down = set()
    for name in sim.subjects:
        sim.change(name, closed=True)
    sim.run(400)
    assert sim.past.threads == {}, "every notified receiver got the closing notice"
    assert sim.run(3000) == []
    opened = sum("opened" in line for line in sim.sent)
    assert opened >= sum("closed" in line for line in sim.sent)


HOSTILE = "\x1b]0;x\x07<!channel> <b>&\r\nSubject: forged\u202e"


def message(event: str = "opened") -> messages.Message:
    labels = {"incident": "i1", "kind": "ecc", "severity": "critical", "node": HOSTILE, "rack": "r1"}
    subject = Subject(
        labels={**labels, "job": "llm", "owner": ""}, title=HOSTILE, why=[HOSTILE * 50], opened_unix_s=0.0
    )
    notice = Notice(thread="i1", route="grave", receiver="page", event=event, incidents=["i1"])
    return messages.render(notice, [subject])


def test_text_from_outside_is_one_line_and_no_markup() -> None:
    rendered = message()
    assert "\n" not in rendered.subject
    assert all("\n" not in line and "\x1b" not in line and "\u202e" not in line for line in rendered.lines)
    assert all(len(line) <= messages.LINE_CHARS_MAX * 4 for line in rendered.lines)
    slack = messages.slack(rendered)["text"]
    assert "<" not in slack
    assert "&lt;!channel&gt;" in slack
    loud = msgspec.structs.replace(rendered, lines=["@channel @all ![x](http://evil/)"])
    assert not [word for word in ("@channel", "@all", "](") if word in messages.slack(loud)["text"]]


def test_a_message_without_node_and_job_has_no_gaps() -> None:
    labels = {"incident": "i1", "kind": "test", "severity": "info", "node": "", "rack": "", "job": ""}
    subject = Subject(labels={**labels, "owner": ""}, title="a test", opened_unix_s=0.0)
    notice = Notice(thread="i1", route="all", receiver="page", event="closed", incidents=["i1"])
    assert messages.render(notice, [subject]).lines == ["i1 a test [info], since 1970-01-01T00:00:00Z"]


def test_each_kind_has_its_form() -> None:
    rendered = message()
    event = messages.pagerduty(rendered, "KEY")
    assert (event["event_action"], event["dedup_key"]) == ("trigger", "gridctl/grave/i1")
    assert event["payload"]["severity"] == "error"
    acked, closed = messages.pagerduty(message("acked"), "KEY"), messages.pagerduty(message("closed"), "KEY")
    assert [acked["event_action"], closed["event_action"]] == ["acknowledge", "resolve"]
    assert acked["dedup_key"] == closed["dedup_key"] == event["dedup_key"]
    (alert,) = messages.alerts(rendered, 100.0)
    (over,) = messages.alerts(message("closed"), 100.0)
    assert alert["labels"] == over["labels"], "the same alert"
    assert (over["endsAt"], alert["startsAt"]) == ("1970-01-01T00:01:40Z", "1970-01-01T00:00:00Z")
    json.dumps(messages.webhook(rendered))


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[[receiver]]\nname='a'\nkind='slack'\nurl='ftp://x'", "url must begin with"),
        ("[[receiver]]\nname='a'\nkind='mail'\nurl='smtp://x'", "needs sender and to"),
        ("[[receiver]]\nname='a'\nkind='pagerduty'\nurl='https://x'", "routing key"),
        ("[[receiver]]\nname='a'\nkind='fax'\nurl='https://x'", "fax"),
        ("[[route]]\nname='a'\nreceivers=['b']", "unknown receiver b"),
        ("[[route]]\nname='a'\nmatch={colour='red'}", "unknown label colour"),
        ("[[route]]\nname='a'\nseverity_min='bad'", "severity_min"),
        ("[[route]]\nname='a'\n[[route]]\nname='a'", "is defined more than once"),
        ("[[route]]\nname='a'\nreceiver=['b']", "receiver"),
        ("[[route]]\nname='a'\nwait_s=nan", "wait_s"),
        ("[[route]]\nname='a'\nagain_s=-1", "again_s"),
        ("[[route]]\nname='a'\n[[route.escalate]]\nafter_s=nan\nreceivers=[]", "after_s"),
        ("[[route]]\nname='a'\nmatch={rack=' '}", "never matches"),
        ("[[", "end of document"),
    ],
)
def test_a_wrong_file_is_refused_and_named(tmp_path: Path, text: str, says: str) -> None:
    path = tmp_path / "notify.toml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=r"notify\.toml") as refused:
        load(path)
    assert says in str(refused.value)


def test_without_a_file_nobody_is_notified(tmp_path: Path) -> None:
    sim = Simulation()
    sim.opens("i1")
    assert due(sim.now_s, sim.subjects, load(tmp_path / "notify.toml"), sim.past) == []
    assert CONFIG.owner_of("llm-7") == "team-a"
    assert CONFIG.owner_of("") == ""


def test_an_incident_joining_an_acknowledged_group_has_its_own_escalation_timer() -> None:
    grave = msgspec.structs.replace(CONFIG.route[1], group_by=["rack"], again_s=0.0)
    config, sim = msgspec.structs.replace(CONFIG, route=[grave]), Simulation()
    sim.opens("i-1")
    sim.run(60)
    sim.change("i-1", acked_by="ann")
    sim.run(1000)
    sim.opens("i-2", node="n2")
    notices = due(sim.now_s + 899, sim.subjects, config, sim.past)
    assert {notice.receiver for notice in notices} == {"page", "chat"}
    assert messages.render(notices[0], list(sim.subjects.values())).text.endswith("incident ack i-2")
    assert "lead" in {n.receiver for n in due(sim.now_s + 900, sim.subjects, config, sim.past)}
