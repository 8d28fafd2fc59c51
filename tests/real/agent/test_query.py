"""A command on the node queries its agent."""

import pytest

from gridagent.common.home import Home
from gridagent.errors import AgentError
from gridagent.runner.agent_client import query_agent
from support.fleets.agents import fleet


def test_a_refusal_is_an_error_and_not_a_status() -> None:
    with fleet() as world:
        home = Home(world.agent().start().home)
        assert query_agent(home)["node"] == "n1"
        with pytest.raises(AgentError, match=r"refused POST /v1/lease with status 403: .*role"):
            query_agent(home, "POST", "/v1/lease")
