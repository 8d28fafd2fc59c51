"""The digest and the notices of a real controller, from its host and from laptops."""

import asyncio
import json

import pytest

from gridctl.cli.app import run
from gridctl.client.api import Client
from gridctl.client.queries import fetch_digest
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState
from support.fleets.swap_fleet import controller_of, kill_controller, wait_for
from support.fleets.team import laptop
from support.services.nights import Night
from support.services.notices import config, served


@pytest.mark.quick
def test_a_night_is_reported_by_the_next_controller(tmp_path, monkeypatch, capsys):
    def printed(*arguments: str, code: int = 0) -> str:
        capsys.readouterr()
        with pytest.raises(SystemExit) as ended:
            run(list(arguments))
        assert (ended.value.code or 0) == code
        return capsys.readouterr().out

    monkeypatch.setenv("GRIDCTL_HOME", str(tmp_path / "h"))
    (tmp_path / "passphrase").write_text("a long passphrase for a test")
    (tmp_path / "passphrase").chmod(0o600)
    printed("init", "night", "--passphrase-file", str(tmp_path / "passphrase"))
    home = Home.at(tmp_path / "h")
    home.policy_file.write_text('auto = "unattended"\n[digest]\nat = ""\n')
    home.tenants_file.write_text('[[tenant]]\nname = "acme"\n[[tenant]]\nname = "zeta"\n')
    state = JournalState(home, "test")
    state.tenants.tenant_of = lambda job, _: {"llm": "acme", "secret": "zeta"}.get(job, "")
    Night(state).recovery("i-1", 11, 6)
    Night(state, "secret").recovery("i-2", 30, 12)
    state.close()

    def check(received: list) -> None:
        client = controller_of(home)
        wait_for("both notices are closed", lambda: len(received) == 4)
        assert {body["severity"] for _, body, *_ in received} == {"info"}
        summary = "2 faults in 2 jobs, all recovered without a person; at least 41 s and 18 steps lost"
        assert printed("digest").splitlines()[0] == fetch_digest(client).summary == summary
        (fault,) = json.loads(printed("digest", "--job", "llm", "-o", "json"))["faults"]
        assert fault["steps_lost"] == 6
        assert len(printed("digest", "-o", "csv").splitlines()) == 3
        for since in ("2999-01-01", "soon"):
            printed("digest", "--since", since, code=2)
        with pytest.raises(Refused):
            fetch_digest(client, 0)
        own = fetch_digest(Client(laptop(home, tmp_path / "ann", "ann", "viewer", "acme")))
        assert own.summary.startswith("1 fault in 1 job")
        assert "secret" not in repr(own)

    async def main() -> None:
        async with served() as web:
            receiver = f'kind = "webhook"\nurl = "{web.url}"'
            home.notify_file.write_text(config(receiver, route='severity_min = "info"'))
            try:
                await asyncio.to_thread(check, web.received)
            finally:
                kill_controller(home)

    asyncio.run(main())
