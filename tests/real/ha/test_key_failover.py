"""A split key and a replaced issuer, after the leader is killed."""

from pathlib import Path

import pytest

from gridagent.common import identity
from gridctl.home import Home
from gridctl.trust.escrow import Escrow
from support.fleets.agents import fleet, wait_for
from support.fleets.command_line import data, gridctl
from support.fleets.controllers import controllers
from support.fleets.standbys import YES
from support.services.postgres import Postgres
from support.services.root_key import PASSPHRASE, authority_with_root_key


@pytest.mark.rotating
def test_the_next_leader_has_the_new_issuer_and_needs_the_shares(server: Postgres, tmp_path: Path) -> None:
    with fleet() as world:
        home = Home.at(world.root / "c")
        home.make_state()
        authority_with_root_key(home.trust, "lab")
        home.fleet_file.write_text('[fleet]\nname = "lab"\n')
        key = Escrow(home.trust, "default").public()
        with controllers(server, home, timeout_s=10.0) as trio:
            old, given = trio.leader(), [f"--share={tmp_path / name}.share" for name in "ab"]
            gridctl(old.home.state, "keys", "split", "default", str(tmp_path), "--holders=a,b", *YES)
            gridctl(old.home.state, "keys", "unlock", "default", *given)
            gridctl(old.home.state, "keys", "replace-issuer", "--passphrase-file=-", *YES, types=PASSPHRASE)
            old.strike("killed")
            new = trio.leader().home
            wait_for(
                "all have renewed",
                lambda: len({identity.own_identity(m.home.trust).issuer_serial for m in trio.members}) == 1,
            )
            assert [(k["state"], k["key"]) for k in data(new.state, "keys", "status")] == [
                ("locked", key[:16])
            ]
            assert "is unlocked" in gridctl(new.state, "keys", "unlock", "default", *given).stderr
