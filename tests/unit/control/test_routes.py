"""The declared routes: each is served, and only the listed ones are open to a tenant."""

import random
import re
from unittest.mock import MagicMock
from urllib.parse import unquote

import pytest

from gridctl.client import routes
from gridctl.control.api import hosted
from gridctl.control.api.limited.guard import RULES
from gridctl.control.api.server import Service
from gridctl.errors import Refused
from support.routes import paths_of

DECLARED = [route for route in vars(routes).values() if isinstance(route, routes.Route)]
#: Below /v1. Each needs a rule that hides other tenants; a new verb of one of these routes inherits its rule.
OPEN_TO_TENANTS = """
    health live events digest protection rollout notify team attest/status
    view/nodes view/judged-nodes view/jobs view/stalls view/spares view/incidents view/open-incidents
    view/plans view/runs view/risk view/places view/tenants view/repairs
    incident/x plan/x run/x risk/x findings/x job/x steps/x devices/x logs/x
    plan preview apply run/x/abort run/x/rollback run/x/resume freeze thaw node/x/cordon node/x/uncordon
    incident/x/note incident/x/link incident/x/ack incident/x/assign incident/x/close incident/x/reopen
    incident/x/merge silence silence/x/end checkpoint/ls checkpoint/show checkpoint/diff checkpoint/verify
    checkpoint/restore checkpoint/pin checkpoint/unpin checkpoint/gc
    hosted/checks.check_files hosted/config.policy hosted/config.problems hosted/finops.record
    hosted/goodput.ledger hosted/queries.actions hosted/queries.ask hosted/queries.export
    hosted/queries.questions hosted/queries.schema hosted/queries.select hosted/reports.incident_sources
    hosted/reports.review hosted/reports.write_recording hosted/scorecard.classes
"""


def test_every_declared_route_has_a_handler_and_a_path_of_its_own():
    served = [*Service(MagicMock(), MagicMock()).handlers, routes.LISTEN]  # which `listening` adds
    assert set(served) == {*DECLARED, *hosted.ROUTES.values()}
    requests = [(route.method, path) for route in served for path in paths_of(route)]
    assert len(requests) == len(set(requests))


def test_a_route_is_closed_to_tenants_unless_it_is_listed():
    opened = {path.removeprefix("/v1/") for route in RULES for path in paths_of(route)}
    assert opened == set(OPEN_TO_TENANTS.split())


def test_any_name_stays_one_segment_of_the_path():
    chance = random.Random(1)
    for _ in range(300):
        name = "n" + "".join(chance.choices("ID/?#%{},\\1 .ü\n", k=chance.randrange(12)))
        found = re.fullmatch(
            r"/v1/run/([^/?#]+)/abort\?dry_run=1", routes.CONTROL_RUN.target(name, "abort", dry_run=1)
        )
        assert unquote(found[1]) == name


@pytest.mark.parametrize("name", ["", "..", "n" * 257])
def test_a_name_that_cannot_exist_is_refused(name):
    with pytest.raises(Refused, match="unknown name"):
        routes.RUN.target(name)
