"""The history of notices record by record, and what is due at the edges of its times."""

import msgspec
from msgspec.structs import replace

from gridctl.model.records import parse
from gridctl.notify.config import NOTICES, Config, Level, Receiver, Route
from gridctl.notify.schedule import DIGEST, Notice, NoticeHistory, Subject, due

ROUTE = Route(name="r", receivers=["a", "b"], group_by=["rack"], wait_s=10, again_s=100)
OPENED = Notice(thread="i1", route="r", receiver="a", event="opened", incidents=["i1"])


def subject(name, rack="r1", **more):
    labels = {"incident": name, "severity": "fatal", "rack": rack}
    return Subject(labels=labels, title="", **{"opened_unix_s": 0} | more)


class Past(NoticeHistory):
    def __init__(self, **route):
        super().__init__()
        receivers = [Receiver(name=name, kind="webhook", url="http://127.0.0.1:1") for name in "abc"]
        self.config = Config(receiver=receivers, route=[replace(ROUTE, **route)])

    def record(self, notice, state="sent", t_unix_s=0.0, kind="notice"):
        self.take(parse(kind, msgspec.to_builtins(notice) | {"state": state}), t_unix_s)

    def silence(self, name):
        about = {"id": "s", "match": {"incident": name}, "until_unix_s": 500, "who": "", "reason": ""}
        self.take(parse("audit", {"what": "silence", **about}), 0)

    def send(self, now_unix_s, *subjects):
        self.last = due(now_unix_s, {one.id: one for one in subjects}, self.config, self)
        for notice in self.last:
            self.record(notice, t_unix_s=now_unix_s)
        return [" ".join([n.receiver, n.event, *n.incidents, *n.news]) for n in self.last]


def test_a_notice_that_was_begun_is_repeated_as_it_was_until_its_end_is_known():
    past = Past(receivers=["a"])
    past.take(parse("note", {"sending": msgspec.to_builtins(OPENED)}), 0)
    past.take(parse("note", {"text": "another record"}), 0)
    assert past.send(10, subject("i1"), subject("i2")) == ["a opened i1"]
    assert not past.begun


def test_a_key_tells_apart_only_what_is_new_to_the_receiver():
    def is_new(event, **changes):
        return replace(OPENED, event=event).key != replace(OPENED, event=event, **changes).key

    assert [is_new(event, incidents=["i2"]) for event in ("grown", "closed", "updated")] == [
        True,
        False,
        False,
    ]
    assert [is_new(event, news=["i9"]) for event in ("grown", "updated")] == [False, True]


def test_only_a_failed_first_page_counts_as_undelivered_and_only_until_the_incident_closes():
    past = Past()
    past.record(OPENED, "failed", kind="step")
    past.record(OPENED, "later")
    past.record(replace(OPENED, event="grown"), "failed")
    past.record(replace(OPENED, route=f"r{NOTICES}"), "failed")
    past.record(OPENED, "failed", 5.0)
    for kind, state, left in (
        ("incident", "open", 5.0),
        ("run", "closed", 5.0),
        ("incident", "closed", None),
    ):
        past.take(parse(kind, {"incident": "i1", "state": state}), 9.0)
        assert past.undelivered.get("i1") == left


def test_a_digest_and_a_late_close_open_no_thread_and_a_notice_is_no_page():
    past = Past()
    past.record(replace(OPENED, event=DIGEST, thread="digest-60", incidents=[]))
    past.record(replace(OPENED, event="closed"))
    assert (past.threads, past.digests) == ({}, {("r", "a"): 60.0})
    past.record(replace(OPENED, route=f"r{NOTICES}"))
    assert (past.paged, past.noticed) == ({}, {"i1": {"a"}})


def test_a_silence_holds_back_only_what_it_matches_and_only_while_it_lasts():
    past, first, second = Past(receivers=["a"]), subject("i1"), subject("i2", "r2")
    past.silence("i1")
    past.take(parse("audit", {"what": "ack", "id": "s"}), 0)
    past.take(parse("note", {"what": "unsilence", "id": "s"}), 0)
    assert past.send(499, first, second) == ["a opened i2"]
    assert past.send(500, first, second) == ["a opened i1"]
    past.config = replace(past.config, route=[ROUTE])
    news = replace(first, news={"i9": []})
    assert past.send(499, news) == []
    past.take(parse("audit", {"what": "unsilence", "id": "s"}), 0)
    assert past.send(499, news) == ["a updated i1 i9", "b opened i1 i9"]
    assert past.send(499, replace(news, closed=True)) == ["a closed i1", "b closed i1"]


def test_each_delay_ends_on_time_and_a_thread_when_all_know_of_its_end():
    past = Past(escalate=[Level(after_s=200, receivers=["c"])])
    old = [subject("i0", "r0", closed=True), subject("i00", "r0", acked_by="ann")]
    first, second = subject("i1"), subject("i2")
    assert past.send(9, *old, first) == []
    assert past.send(10, *old, first) == ["a opened i1", "b opened i1"]
    assert past.send(109, first, second) == []
    assert past.send(110, first, second) == ["a grown i1 i2", "b grown i1 i2"]
    assert [notice.page for notice in past.last] == [1, 1]
    assert past.send(209, first, second) == []
    assert past.send(210, first, second) == ["c opened i1 i2"]
    past.record(replace(OPENED, event="closed"))
    assert past.send(300) == [], "incidents that a damaged journal has lost may still be open"
    closed = (replace(one, closed=True) for one in (first, second))
    assert past.send(300, *closed) == ["b closed i1 i2", "c closed i1 i2"]
    assert (past.threads, past.known) == ({}, set())


def test_an_ended_thread_or_a_removed_route_holds_up_no_other():
    past, second = Past(receivers=["a"]), subject("i2", "r2")
    past.send(10, subject("i1"), second)
    assert past.send(11, subject("i1", closed=True), replace(second, acked_by="ann")) == [
        "a closed i1",
        "a acked i2",
    ]
    past.config = replace(past.config, route=[])
    assert past.send(12, second) == []


def test_one_that_joins_an_acknowledged_thread_has_its_own_time_to_escalation():
    past = Past(receivers=["a"], escalate=[Level(after_s=200, receivers=["c"])])
    past.send(10, subject("i1"))
    both = (subject("i1", acked_by="ann"), subject("i2", opened_unix_s=300))
    assert past.send(499, *both) == ["a grown i1 i2"]
    assert past.send(500, *both) == ["c opened i1 i2"]
