"""A hint names `gridctl fix` exactly where that moves the ranks."""

import pytest

from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.runs import Incident
from gridctl.runbook.advice import move_command


@pytest.mark.parametrize(
    ("fields", "is_fix"),
    [
        ({"decision": {"decision": "swap_now"}}, True),
        ({"choice": {"wanted": "swap_in_window"}}, True),
        ({"kind": NODE_DRAINED}, True),
        ({}, False),
        ({"choice": {"wanted": "swap_now", "action": "watch"}}, False),
        ({"decision": {"decision": "swap_now"}, "state": "closed"}, False),
    ],
)
def test_move_command(fields, is_fix):
    incident = Incident(**{"id": "i-1", "kind": "k", "state": "open", "title": "", "node": "n2", **fields})
    assert move_command("n2", incident) == ("gridctl fix i-1" if is_fix else "gridctl swap plan n2")
    assert move_command("n2", None) == "gridctl swap plan n2"
