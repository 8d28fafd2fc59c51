"""Today's code reads a release's journal of every runbook, its tenants, and its record of quorum steps."""

import json
import re
from contextlib import closing

import msgspec
import pytest

from compatibility.cli_site import lost, unpack
from compatibility.forked_site import ForkedSite
from compatibility.releases import having
from gridagent.train.quorum import record

#: An open incident's choice is made again, and the home has moved.
NOT_STORED = re.compile(r"^incidents.*\.choice\b|^notify status\.file$")


@pytest.fixture(scope="module", params=having("runbooks.tar.gz"), ids=lambda path: path.name)
def root(request, tmp_path_factory):
    return unpack(request.param / "runbooks.tar.gz", tmp_path_factory.mktemp("stored"))


def test_every_plan_and_run_is_as_it_was(root):
    facts = json.loads((root / "facts.json").read_text())
    plans = facts["views"]["plans"]
    # The release left out the runbook of a plan without moves.
    completed = [(f"plan {plan['id']}: ", f"plan {plan['id']}: {plan['runbook']}") for plan in plans]
    with closing(ForkedSite(root, f"{facts['day']}T00:20")) as site:  # before the silence and the window end
        site.watch()
        site.run("gridctl", "journal", "verify")
        for name, stored in facts["views"].items():
            assert list(lost(stored, site.view(name), name)) == []
        for query, stored in facts["answers"].items():
            changes = lost(stored, site.data(*query.split()), query)
            assert [c for c in changes if not NOT_STORED.search(c[0]) and c[1:] not in completed] == []
        site.run("gridctl", "history", "compact")
        archived = site.data("sql", "SELECT DISTINCT runbook FROM plans")
        assert {row["runbook"] for row in archived} >= {plan["runbook"] for plan in plans}


def test_the_record_of_a_replaced_replica_opens_whole(root):
    files = list(root.glob("quorum-record/*/*.jsonl"))
    stored = {step["step"]: step for file in files for step in map(json.loads, file.read_text().splitlines())}
    assert len(files) == 4
    read_today = json.loads(msgspec.json.encode(record.read(root / "quorum-record")))
    assert list(lost([stored[step] for step in range(len(stored))], read_today)) == []
