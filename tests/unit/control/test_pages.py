"""Which incidents page in their own name, and which through another."""

import pytest
from msgspec.structs import replace

from gridctl.control.incidents.pages import subjects_to_notify
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.model.display.notices import Silence
from gridctl.model.runs import Incident
from gridctl.notify.config import HANDLED, NOTICES, Config, Receiver, Route
from gridctl.notify.schedule import NoticeHistory, Subject

#: An incident takes the route that its name begins with; x has none. Route t is the tenant acme's.
CONFIG = Config(
    receiver=[Receiver(name=name, kind="webhook", url="http://127.0.0.1:1") for name in "abt"],
    route=[
        *(Route(name=name, receivers=[name], match={"incident": f"{name}*"}) for name in "ab"),
        Route(name="t", receivers=["t"], match={"tenant": "acme"}),
    ],
)


def fault(name, **more):
    return Incident(**{"id": name, "kind": "ecc", "state": "open", "title": name, "node": ""} | more)


def death(name, of, **more):
    return fault(name, kind=JOB_DIED, part_of=of, **more)


def cause(*members, **more):
    """Return a shared cause and its members."""
    members = [fault(one) if isinstance(one, str) else one for one in members]
    whole = fault("a-cause", members=[one.id for one in members], nodes=["n1", "n2"], **more)
    return [whole, *(replace(one, part_of=whole.id) for one in members)]


def pages(*incidents, sent="", silenced="", handled="", now_unix_s=10.0):
    def subject_of(one):
        labels = {"incident": one.id, "severity": "fatal", "tenant": one.tenant}
        labels |= {HANDLED: "yes"} if one.id in handled.split() else {}
        closed = one.state == "closed"
        return Subject(labels=labels, title=one.title, opened_unix_s=0, closed=closed, acked_by=one.acked_by)

    history = NoticeHistory()
    history.known = {(name[0] + NOTICES * name.endswith("?"), name.rstrip("?")) for name in sent.split()}
    if silenced:
        history.silences["s"] = Silence(
            id="s", match={"incident": silenced}, until_unix_s=99, who="", reason=""
        )
    return subjects_to_notify(now_unix_s, {one.id: one for one in incidents}, subject_of, CONFIG, history)


def told(*incidents, **more):
    """Return who pages, each with its news."""
    return sorted("+".join([name, *one.news]) for name, one in pages(*incidents, **more).items())


def test_a_cause_pages_once_on_each_route_through_a_member_that_is_heard():
    assert told(*cause("x1", "a1", "a2", "b1")) == ["a1", "b1"]
    assert told(*cause("a1", "a2"), sent="a2") == told(*cause("a1", "a2"), silenced="a1") == ["a2"]
    assert told(*cause(fault("a1", state="closed"), "a2")) == ["a2"]
    assert told(*cause("a1", "a2"), sent="a2?") == ["a1"], "a notice that it was handled is no page"
    assert told(*cause("a1", "a2", state="closed")) == ["a1", "a2"]
    assert told(*cause("a1", reopened_by="ann")) == ["a-cause", "a1"]
    whole, first, second = cause("a1", "a2")
    assert told(whole, second) == ["a2"]
    assert told(whole, replace(first, part_of="gone"), second) == ["a1", "a2"]


def test_a_member_speaks_for_its_cause_but_tells_a_tenant_nothing_of_the_others():
    found = pages(*cause(fault("a1", state="closed"), fault("t1", tenant="acme"), acked_by="ann"), sent="a1")
    assert (found["a1"].title, found["a1"].acked_by, found["a1"].closed) == ("a-cause", "ann", False)
    assert found["a1"].why == ["one cause, incident a-cause: n[1-2]"]
    assert (found["t1"].title, "a-cause" in found["t1"].why[0]) == ("t1", False)


def test_a_like_incident_waits_only_for_a_while_and_only_behind_one_on_its_route():
    first, second = fault("a1"), fault("a2", like="a1", page_unix_s=20.0)
    assert told(first, second) == ["a1"]
    for more in ({"now_unix_s": 20.0}, {"sent": "a2"}, {"silenced": "a1"}):
        assert told(first, second, **more) == ["a1", "a2"]
    assert told(first, replace(second, id="b2")) == ["a1", "b2"]


@pytest.mark.parametrize(
    ("incidents", "more", "expected"),
    [
        ([fault("a1"), death("a9", "a1")], {}, ["a1+a9"]),
        ([fault("a1"), death("a9", "a1")], {"sent": "a9"}, ["a1+a9", "a9"]),
        ([fault("a1"), death("b9", "a1")], {}, ["a1+b9", "b9"]),
        ([fault("a1"), death("a9", "a1")], {"silenced": "a1"}, ["a1", "a9"]),
        ([fault("a1"), death("a9", "a1")], {"silenced": "a1", "sent": "a1"}, ["a1", "a9"]),
        ([fault("a1"), death("a9", "a1")], {"handled": "a1"}, ["a1", "a9"]),
        ([fault("x1"), death("a9", "x1")], {"sent": "x1"}, ["a9", "x1"]),
        ([fault("a1", acked_by="ann"), death("a9", "a1")], {}, ["a1", "a9"]),
        ([fault("a1", acked_by="ann"), death("a9", "a1")], {"sent": "a1"}, ["a1+a9"]),
        ([fault("a1"), death("a9", "a1", state="closed")], {}, ["a1", "a9"]),
        ([fault("a1"), fault("a9", part_of="a1")], {}, ["a1", "a9"]),
        ([death("a9", "gone")], {}, ["a9"]),
        ([*cause("a1", "a2"), death("a9", "a2")], {}, ["a1+a9"]),
        ([*cause("a1", "b1"), death("b9", "a1")], {}, ["a1", "b1+b9"]),
        ([fault("t1", tenant="acme"), death("a9", "t1", tenant="zeta")], {}, ["a9", "t1"]),
    ],
)
def test_a_death_is_mere_news_of_its_fault_only_if_that_reaches_the_same_people(incidents, more, expected):
    assert told(*incidents, **more) == expected


def test_the_thread_of_a_closed_fault_stays_open_while_it_stands_for_a_death():
    assert not pages(fault("a1", state="closed"), death("a9", "a1"), sent="a1")["a1"].closed
