"""What the guard lets a person of tenant acme do and see. A test supplies the answer for an admin."""

import asyncio
import time
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp import web
from msgspec.structs import replace

from gridagent.wire import GpuProcess, Owner, StepEntry
from gridctl.client import routes
from gridctl.config.files import FleetNode
from gridctl.control.api.call import ADMISSION, Admission, json_response
from gridctl.control.api.limited import acting, reading
from gridctl.control.api.limited.guard import TenantGuard
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.cluster.kubernetes import ClusterView
from gridctl.model.display.live import FleetPicture, Health, JobRow, NodeRow, Saved
from gridctl.model.display.notices import Silence
from gridctl.model.health.findings import Finding
from gridctl.model.policy import Policy
from gridctl.model.records import parse
from gridctl.model.recovery.checkpoints import Catalog, Checkpoint
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.security.masking import CONFIG_HIDDEN, GROUNDS_HIDDEN
from gridctl.model.security.team import APPROVAL_HEADER, Caller, Member
from gridctl.model.security.tenants import Tenant, Tenants
from gridctl.notify.config import Config, Receiver, Route
from gridctl.runbook.fixes import FixInputs
from support.samples.runbook_world import node, rank, spare, status
from support.services.nights import Night

TENANTS = Tenants(
    [Tenant(name="acme", users=["1"], nodes="n1"), Tenant(name="zeta", users=["2"], nodes="n2")]
)
#: n1 is acme's, n2 zeta's, and the others are shared. Only the job vit is zeta's.
JOBS = {"n1": ["llm"], "n2": ["vit"], "n3": ["llm"], "n4": ["llm", "vit"], "n5": ["llm", "bert"], "n6": []}
MEMBERS = [
    Member(name=name, role="operator", until_unix_s=0, tenant=tenant)
    for name, tenant in (("ann", "acme"), ("zoe", "zeta"), ("root", ""))
]
WHO = {"who": "ann", "reason": "x"}


class Request(dict):
    transport, path = None, "/"

    def __init__(self, route, body, tenant, method="", headers=(), query=(), **match_info):
        caller = Caller(name="ann", role="operator", tenant=tenant)
        super().__init__({ADMISSION: Admission(route, caller, "ann")})
        self.method, self.headers, self.query = method or route.method, headers, dict(query)
        self.match_info, self._body = match_info, body

    async def read(self):
        return msgspec.json.encode(self._body)


class Site:
    """A controller with a real journal and tenancy. `handled`: the last request got past its rule."""

    def __init__(self, home):
        self.state, poll, self.findings = JournalState(home, "test"), Poll(None), []
        self.nodes, self.tenancy = poll.nodes, Tenancy(poll, self.state.tenants, ClusterView(), lambda: None)
        self.tenancy.define(TENANTS, Policy())
        self.home, self.read_only, self.fleet = home, "", self
        self.monitor = SimpleNamespace(findings=lambda _: self.findings)
        self.fix_inputs = SimpleNamespace(now=lambda owns: FixInputs(self.nodes, Policy(), {}, owns=owns))
        self.poll, self.checks, self.guard = self, self, TenantGuard(self)
        for name, jobs in JOBS.items():
            self.put(name, jobs)

    def put(self, name, jobs, state="training", **more):
        number = int(name[1:])
        ranks = [
            rank(number, job=job, session=job, pid=len(jobs) + at, state=state, owner=Owner(uid, uid))
            for at, job in enumerate(jobs)
            for uid in [2 if job == "vit" else 1]
        ]
        found = node(status(name, ranks=ranks, **more))
        self.nodes[name] = found = self.tenancy.labelled(FleetNode(name=name, url=""), found)
        tenants = {one.job: one.protection.tenant for one in found.status.ranks}
        facts = {"node": name, "tenant": found.tenant, "jobs": {job: [number] for job in jobs}}
        self.write("facts", facts | {"job_tenants": tenants})

    def refresh(self):
        """No file changes."""

    def write(self, kind, data):
        self.state.write(parse(kind, data))

    def may_act(self):
        if self.read_only:
            raise Refused("read-only", self.read_only)

    async def survey(self, _names):
        return self.nodes

    def incident(self, name, where, job=""):
        Night(self.state, job).open(name, "ecc", node=where)

    def run(self, job, runbook="hot-swap"):
        self.incident(f"i-{job}", "n2" if job == "vit" else "n1", job)
        return Night(self.state, job).run(f"i-{job}", runbook)

    def ask(self, route, body=None, whole=None, tenant="acme", **more):
        """Return the answer as data, or the code of the refusal."""

        async def handler(_request):
            self.handled = True
            if isinstance(whole, Exception):
                raise whole
            return json_response(whole)

        self.handled = False
        try:
            response = asyncio.run(self.guard.middleware(Request(route, body, tenant, **more), handler))
        except Refused as refused:
            self.text = refused.text
            return refused.code
        return msgspec.json.decode(response.body)

    def acts(self, route, body=WHO, whole=None, **more):
        """Return "done", or the code of a refusal that came before anything was done."""
        answer = self.ask(route, body, whole, **more)
        return "done" if self.handled else answer


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(acting.people, "members", lambda _: MEMBERS)
    made = Site(Home.at(tmp_path))
    yield made
    made.state.close()


def checkpoint(job, tenant):
    numbers = dict.fromkeys(("epoch", "step", "world_size", "t_unix_s"), 1)
    words = dict.fromkeys(("id", "series", "parent", "sha256", "state"), "")
    return Checkpoint(job=job, tenant=tenant, bytes={}, written_bytes={}, **numbers, **words)


def finding(job):
    words = [field.name for field in msgspec.structs.fields(Finding) if field.required]
    return Finding(**dict.fromkeys(words, "x") | {"t_unix_s": 0.0, "why": [], "job": job})


def test_the_guard_closes_whatever_it_cannot_limit(site):
    assert site.acts(routes.STOP, tenant="") == site.acts(routes.DIGEST, whole={}) == "done"
    assert site.acts(routes.STOP) == "forbidden"
    assert site.acts(routes.DIGEST, method="HEAD") == "forbidden"
    assert site.acts(routes.DIGEST, headers={APPROVAL_HEADER: "a-1"}) == "forbidden"
    assert site.acts(routes.DIGEST, tenant="removed") == "forbidden"
    site.state.damage = "record 3 was altered"
    assert site.acts(routes.DIGEST) == "journal"


def test_answers_and_errors_name_no_other_job_unless_the_caller_did(site):
    assert site.ask(routes.DIGEST, whole={"why": "llm waits for vit"}) == {"why": "llm waits for [hidden]"}
    site.incident("of-an-ended-job", "n2", "old")
    assert site.ask(routes.DIGEST, whole={"why": "old died"}) == {"why": "[hidden] died"}
    assert site.ask(routes.DIGEST, whole=Refused("busy", "vit has it")) == "busy"
    assert site.text == "[hidden] has it"
    assert site.ask(routes.JOB, name="vit") == "unknown-job"
    assert "'vit'" in site.text
    with pytest.raises(ConfigError, match=CONFIG_HIDDEN):
        site.ask(routes.DIGEST, whole=ConfigError("users = zoe"))


def test_a_refusal_names_no_other_tenant_and_no_node_that_the_lists_hide(site):
    site.nodes["n9"] = replace(site.nodes["n2"], name="n9", status=None)  # it has never answered
    text = "n2 belongs to tenant zeta, not acme; could not reach n1, n3, n9"
    assert site.ask(routes.DIGEST, whole=Refused("other-tenant", text)) == "other-tenant"
    assert site.text == "[hidden] belongs to tenant [hidden], not acme; could not reach n1, n3, [hidden]"


def test_a_view_is_kept_until_the_tenants_change(site):
    first = asyncio.run(site.guard._view("acme"))
    assert asyncio.run(site.guard._view("acme")) is first
    site.tenancy.define(Tenants([Tenant(name="acme")]), Policy())
    assert asyncio.run(site.guard._view("acme")) is not first


def test_a_stream_is_cut_when_its_tenant_is_removed(site, monkeypatch):
    monkeypatch.setattr("gridctl.control.api.limited.guard.RECHECK_S", 0)
    request = Request(routes.LIVE, None, "acme")
    request.transport = SimpleNamespace(abort=lambda: setattr(request, "transport", None))

    async def stream(_request):
        for tenants, is_open in ((TENANTS, True), (Tenants(), False)):
            site.tenancy.define(tenants, Policy())
            for _ in range(5):
                await asyncio.sleep(0)
            assert (request.transport is not None) == is_open
        return web.Response()

    asyncio.run(site.guard.middleware(request, stream))


@pytest.mark.parametrize(
    ("wanted", "answer"),
    [
        ({"node": "n4"}, "plan llm"),
        ({"node": "n5", "job": "bert"}, "plan bert"),
        ({"job": "llm"}, "plan llm"),
        ({"node": "n7"}, "plan llm"),
        ({"node": "n5"}, "bad-request"),
        ({"node": "n6"}, "nothing-to-move"),
        ({"node": "n2"}, "unknown-node"),
        ({"node": "n1", "to": "n2"}, "unknown-node"),
        ({"node": "n4", "job": "vit"}, "unknown-job"),
        ({"node": "n1", "runbook": "reset"}, "forbidden"),
        ({"node": "n3", "incident": "of-n3"}, "plan llm"),
        ({"node": "n1", "incident": "of-n3"}, "forbidden"),
        ({"node": "n3", "incident": "of-n3", "runbook": "fence"}, "forbidden"),
    ],
)
def test_a_plan_is_made_only_for_their_job_and_closes_no_shared_incident_in_vain(site, wanted, answer):
    made, known = [], site.state.plan(f"p{site.run('llm')}")
    site.put("n7", ["llm"], state="lost")
    site.incident("of-n3", "n3")

    async def plan(request):
        made.append(f"plan {request.job}")
        return replace(known, job=request.job)

    site.runs = SimpleNamespace(plan=plan)
    found = site.ask(routes.PLAN, wanted)
    assert (made or [found]) == [answer]


def test_a_preview_is_not_stored_and_a_job_that_changes_hands_meanwhile_is_not_shown(site):
    known = replace(site.state.plan(f"p{site.run('llm')}"), id="preview")

    async def preview(_request):
        site.state.keep_preview(known)
        return known

    site.runs = SimpleNamespace(preview=preview)
    assert site.ask(routes.PREVIEW, {"job": "llm"})["id"] == "preview"
    assert site.ask(routes.STORED_PLAN, name="preview")["id"] == "preview"
    site.read_only, known = "a standby", replace(known, job="vit")
    assert site.ask(routes.PLAN, {"job": "llm"}) == "unknown-job"


def test_only_their_own_plans_and_runs_of_a_job_can_be_driven(site):
    own, theirs, reset, gone = site.run("llm"), site.run("vit"), site.run("llm", "reset"), site.run("bert")
    site.put("n5", [])
    applied = [site.acts(routes.APPLY, {"plan": f"p{run}"}) for run in (own, theirs, reset, gone)]
    assert applied == ["done", "unknown-plan", "forbidden", "unknown-job"]
    driven = [site.acts(routes.CONTROL_RUN, name=run, verb="abort") for run in (own, theirs, reset)]
    assert driven == ["done", "unknown-run", "forbidden"]
    assert [site.acts(routes.RUN, whole={}, name=run) for run in (own, theirs)] == ["done", "unknown-run"]
    assert [run["id"] for run in site.ask(routes.RUNS)] == [own, reset, gone]
    assert [plan["job"] for plan in site.ask(routes.PLANS)] == ["llm", "llm", "bert"]


@pytest.mark.parametrize(
    ("verb", "where", "value", "answer"),
    [
        ("close", "n1", "", "done"),
        ("close", "n3", "", "forbidden"),
        ("note", "n3", "", "done"),
        ("note", "n4", "", "forbidden"),
        ("note", "n2", "", "unknown-incident"),
        ("merge", "n1", "of-n1", "done"),
        ("merge", "n1", "of-n3", "forbidden"),
    ],
)
def test_what_they_may_do_to_an_incident_goes_by_their_stake(site, verb, where, value, answer):
    for name in ("n1", "n2", "n3", "n4"):
        site.incident(f"of-{name}", name)
    assert site.acts(routes.UPDATE_INCIDENT, WHO | {"value": value}, name=f"of-{where}", verb=verb) == answer


@pytest.mark.parametrize(("other", "answer"), [("n3", "done"), ("n4", "forbidden"), ("n2", "forbidden")])
def test_their_acknowledgement_stops_no_alert_of_others(site, other, answer):
    for name in ("n1", other):
        site.incident(f"of-{name}", name)
        cause = {"incident": "cause", "state": "open", "kind": "ecc", "node": "", "title": "a rack"}
        site.write("incident", cause | {"member": f"of-{name}", "member_node": name})
    assert site.acts(routes.UPDATE_INCIDENT, name="of-n1", verb="ack") == answer
    assert site.acts(routes.UPDATE_INCIDENT, name="of-n1", verb="note") == "done"
    site.write("audit", {"what": "ack", "incident": "cause", "value": "", **WHO})
    assert site.acts(routes.UPDATE_INCIDENT, name="of-n1", verb="ack") == "done"


def test_they_freeze_only_their_job_and_lift_only_what_their_own_people_set(site):
    def thaws(scope="llm"):
        return site.acts(routes.FREEZE, {"scope": scope}, [], verb="thaw")

    assert [thaws("fleet"), thaws("vit"), thaws()] == ["forbidden", "unknown-job", "done"]
    for what, who, answer in (
        ("freeze", "ann", "done"),
        ("freeze", "zoe", "forbidden"),
        ("thaw", "zoe", "done"),
    ):
        site.write("audit", {"what": what, "scope": "llm", "who": who, "reason": "x"})
        assert thaws() == answer
    site.put("n3", ["llm"], frozen_by={"llm": "root (no controller ran)"})
    assert thaws() == "forbidden"
    site.nodes["n3"] = replace(site.nodes["n3"], reachable=False)
    assert site.ask(routes.FREEZE, {"scope": "llm"}, [{"node": "n1"}, {"node": "n2"}]) == [{"node": "n1"}]


def test_they_cordon_only_their_own_node(site):
    answers = [site.acts(routes.CORDON, whole=site.nodes[name], name=name) for name in ("n1", "n2", "n3")]
    assert answers == ["done", "unknown-node", "forbidden"]


@pytest.mark.parametrize(
    ("verb", "name", "other", "answer"),
    [
        ("restore", "llm@5", "", "done"),
        ("restore", "old@5", "llm", "done"),
        ("restore", "old@5", "", "unknown-job"),
        ("restore", "llm@5", "vit", "unknown-job"),
        ("verify", "old", "", "done"),
        ("verify", "llm", "n2", "unknown-node"),
        ("diff", "llm@5", "llm@6", "done"),
        ("diff", "llm@5", "vit@5", "unknown-checkpoint"),
        ("gc", "", "", "unknown-checkpoint"),
        ("gc", "both", "", "forbidden"),
    ],
)
def test_they_touch_only_checkpoints_that_are_theirs_alone(site, verb, name, other, answer):
    owners = {"llm": ["acme"], "old": ["acme"], "vit": ["zeta"], "both": ["acme", "zeta"], "": ["acme"]}

    async def of(job):
        return Catalog([checkpoint(job, tenant) for tenant in owners[job]])

    site.fleet.catalogs = SimpleNamespace(of=of)
    assert site.acts(routes.CHECKPOINT_TRIAL, {"name": name, "other": other}, verb=verb) == answer


def test_they_silence_only_themselves(site):
    silences = {t: Silence(id=t, match={"tenant": t}, until_unix_s=0, **WHO) for t in ("acme", "zeta")}
    site.notifier = SimpleNamespace(
        silence=lambda request, forced: request.match | forced, history=SimpleNamespace(silences=silences)
    )

    def silence(**match):
        return site.ask(routes.SILENCE, {"match": match, "until_unix_s": 1, **WHO})

    assert silence(node="n4") == {"node": "n4", "tenant": "acme"}
    assert silence(tenant="*") == "forbidden"
    ended = [site.acts(routes.UNSILENCE, name=name) for name in ("acme", "zeta", "none")]
    assert ended == ["done", "unknown-silence", "unknown-silence"]
    site.read_only = "a standby"
    assert silence() == "read-only"


def test_lists_lose_the_rows_of_others(site):
    def left(route, key, *rows, **more):
        return [row[key] for row in site.ask(route, whole=rows, **more)]

    assert left(routes.TENANTS, "name", {"name": "acme"}, {"name": "zeta"}) == ["acme"]
    assert left(routes.NODES, "name", site.nodes["n2"], replace(site.nodes["n3"], status=None)) == ["n3"]
    assert left(routes.TEAM, "name", *MEMBERS) == ["ann", "root"]
    assert left(routes.PLACES, "node", {"node": "n2"}, {"node": "n3"}) == ["n3"]
    assert left(routes.PROTECTION, "job", {"job": "llm"}, {"job": "vit"}) == ["llm"]
    assert left(routes.FINDINGS, "job", *map(finding, ("", "llm", "vit")), name="n4") == ["", "llm"]
    assert site.ask(routes.JOB, name="bert")["name"] == "bert"
    assert [site.acts(routes.LOGS, name=job) for job in ("llm", "vit")] == ["done", "unknown-job"]
    health = dict.fromkeys(reading._OF_THE_CONTROLLER) | {"followed": {}, "runs_in_hand": []}
    owed = site.ask(routes.HEALTH, whole=health | {"journal_owed": ["fleet", "llm", "vit"]})["journal_owed"]
    assert owed == ["fleet", "llm"]
    for blind in ([], ["n2: no answer"]):
        whole = Catalog([checkpoint("llm", "acme"), checkpoint("vit", "zeta")], ["a flaw of n2"], blind)
        found = site.ask(routes.CHECKPOINTS, whole=whole)
        assert [one["job"] for one in found["checkpoints"]] == ["llm"]
        assert (len(found["blind"]), "n2" in str(found)) == (len(blind), False)


def test_a_named_node_that_is_hidden_does_not_pass_as_attested(site):
    whole = {"mode": "require", "nodes": [{"node": "n1"}, {"node": "n2"}]}
    assert [one["node"] for one in site.ask(routes.ATTESTATIONS, {}, whole)["nodes"]] == ["n1"]
    assert site.ask(routes.ATTESTATIONS, {"nodes": "n[1-2]"}, whole) == "unknown-node"


def test_the_grounds_of_a_risk_are_hidden_where_another_job_may_be_among_them(site):
    def grounds(name):
        return site.ask(routes.RISK, whole={"node": name, "choice": {"why": []}}, name=name)["choice"]["why"]

    assert (grounds("n3"), grounds("n4")) == ([], GROUNDS_HIDDEN["why"])
    site.findings = [finding("vit")]
    assert grounds("n3") == GROUNDS_HIDDEN["why"]


def test_a_gpu_that_others_use_shows_a_process_without_a_name(site):
    site.put("n4", ["llm", "vit"], spares=[spare(pid=9, owner=Owner(1, 1))])
    processes = [GpuProcess(pid, 10, name="python") for pid in (2, 3, 9)]
    whole = {"node": "n4", "report": {"devices": {"gpu:0": {"processes": processes}}}}
    shown = site.ask(routes.DEVICES, whole=whole, name="n4")["report"]["devices"]["gpu:0"]["processes"]
    assert [(one["pid"], one.get("name", "")) for one in shown] == [(2, "python"), (0, ""), (9, "python")]


def test_steps_from_before_a_name_was_theirs_are_hidden(site):
    def steps(job):
        return [step.step for step in msgspec.convert(site.ask(routes.STEPS, name=job), list[StepEntry])]

    entries = [StepEntry(1, 1.0, 0.1, None, None), StepEntry(2, time.time() + 3600, 0.1, None, None)]
    site.steps = SimpleNamespace(newest=lambda _: entries)
    assert (steps("llm"), steps("vit")) == ([1, 2], [])
    site.write("facts", {"node": "n2", "jobs": {"llm": [0]}, "job_tenants": {"llm": "zeta"}})
    assert steps("llm") == []
    site.put("n2", [])
    assert steps("llm") == [2]


def test_they_see_only_their_own_receivers_and_silences(site):
    site.incident("own", "n1")
    config = Config(
        receiver=[Receiver(name="ours", kind="webhook", url="http://127.0.0.1:1")],
        route=[Route(name="acme", match={"tenant": "acme"}, receivers=["ours"])],
    )
    site.notifier = SimpleNamespace(current_config=lambda: config)
    threads = {"ours": [], "site": ["own", "other"], "theirs": ["other"]}
    whole = {"file": "", "error": "a secret", "read_only": "", "late": []} | {
        "receivers": [{"name": name, "kind": "", "threads": told} for name, told in threads.items()],
        "silences": [Silence(id=t, match={"tenant": t}, until_unix_s=0, **WHO) for t in ("acme", "zeta")],
    }
    found = site.ask(routes.NOTIFY, whole=whole)
    assert {one["name"]: one["threads"] for one in found["receivers"]} == {"ours": [], "site": ["own"]}
    assert (found["error"], [one["id"] for one in found["silences"]]) == (CONFIG_HIDDEN, ["acme"])


def test_their_events_are_their_share_of_the_journal(site, monkeypatch):
    written, request = [], Request(routes.EVENTS, None, "acme", query={"after": site.state.seq - 5})
    request.transport = object()

    class Lines(web.StreamResponse):
        async def prepare(self, _request):
            """Nothing is sent."""

        async def write(self, line):
            written.append(msgspec.json.decode(line)["data"]["node"])
            if written[-1] == "n5":
                request.transport = None

    monkeypatch.setattr(reading, "json_lines", Lines)
    asyncio.run(asyncio.wait_for(site.guard.middleware(request, None), 60))
    assert written == ["n3", "n4", "n5"]


@pytest.mark.parametrize(
    ("state", "stage", "said", "scope", "why"),
    [
        ("off", "all", "vit", "vit", "vit"),
        ("disarmed", "canary", "vit", "a part of the fleet", "the site's operators can tell why"),
        ("armed", "canary", "", "", ""),
    ],
)
def test_the_rollout_tells_only_whether_auto_is_armed(site, state, stage, said, scope, why):
    found = site.ask(routes.ROLLOUT, whole=RolloutStatus(state=state, stage=stage, scope=said, why=said))
    assert (found["state"], found["scope"], found["why"]) == (state, scope, why)


def test_their_console_shows_only_their_part(site):
    site.put("n4", ["llm", "vit"], frozen=["fleet", "llm", "vit"])
    rows = {name: NodeRow(name=name, ranks=["vit/2"]) for name in site.nodes}
    job = {"state": "training", "world_size": 1, "ranks": 1, "epoch": 0, "step": 1}
    saved = {name: Saved(job=name, step=1, path="", t_unix_s=1.0) for name in ("llm", "vit")}
    whole = FleetPicture(
        health=Health(fleet="f", pid=1, version="", mode="", rollout=RolloutStatus(state="on", nodes="n2")),
        nodes=rows,
        jobs=[JobRow(name=name, saved=saved.get(name), **job) for name in ("llm", "vit", "bert")],
    )
    assert asyncio.run(site.guard.picture("", whole)) is whole
    shown = asyncio.run(site.guard.picture("acme", whole))
    assert (shown.nodes["n4"].ranks, shown.nodes["n4"].frozen) == (["llm/4"], ["fleet", "llm"])
    assert {job.name: job.saved for job in shown.jobs} == {"llm": saved["llm"], "bert": None}
    assert shown.health.rollout.state == "on"
    assert not any(word in msgspec.json.encode(shown) for word in (b"vit", b"n2"))
    with pytest.raises(ConnectionError):
        asyncio.run(site.guard.picture("removed", whole))
