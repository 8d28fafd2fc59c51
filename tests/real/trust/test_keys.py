"""`gridctl keys`, with a real controller, laptops and agents."""

import shutil
from pathlib import Path

import pytest

from gridagent.common import identity
from gridctl.cli.exits import Exit
from gridctl.trust import Authority
from gridctl.trust.escrow import Escrow
from support.fleets.agents import free_port, wait_for
from support.fleets.command_line import OnTerminal, data, gridctl
from support.fleets.joining import end, new_site
from support.fleets.standbys import YES
from support.fleets.team import laptop
from support.services.root_key import PASSPHRASE, authority_with_root_key


def test_people_split_unlock_hand_over_and_merge_a_key(tmp_path: Path) -> None:
    with new_site() as site:
        home, controller = site.home.state, site.watch(listen := f"127.0.0.1:{free_port()}")
        for name, role in (("ann", "admin"), ("bob", "operator")):
            laptop(site.home, tmp_path / name, name, role)
        escrow = Escrow(site.home.trust, "default")
        secret = escrow.private_key(escrow.public(), "").private_bytes_raw().hex()

        def keys(who: str, verb: str, *words: str, expect: Exit = Exit.OK) -> str:
            return gridctl(tmp_path / who, "keys", verb, "default", *words, expect=expect).stderr

        def give(*names: str, expect: Exit = Exit.OK) -> str:
            return keys("bob", "unlock", *(f"--share={tmp_path / n}.share" for n in names), expect=expect)

        def stored() -> bytes:
            return b"".join(
                path.read_bytes() for path in (escrow.path, site.home.log, *site.home.journal.iterdir())
            )

        old, new = ((str(tmp_path / name), "--holders", "ann, bob,cy", *YES) for name in ("old", "new"))
        assert "role admin" in keys("bob", "split", *old, expect=Exit.REFUSED)
        assert "NOT in force" in keys("ann", "split", *old)
        assert "already exists" in keys("ann", "split", *old, expect=Exit.USAGE)
        assert (tmp_path / "old/ann.share").stat().st_mode & 0o777 == 0o600
        assert "1 of ann, cy must" in give("old/bob", "old/bob")
        assert secret.encode() in stored()
        words = (tmp_path / "old/cy.share").read_text().splitlines()[-1]
        person = OnTerminal(home, "keys", "unlock", "default")
        person.sees("on one line: $")
        person.types(words)
        assert (person.ends(), words in person.screen) == (Exit.OK, False)
        assert not any(text.encode() in stored() for text in (secret, words))

        keys("ann", "split", *new)
        end(controller)
        site.home.socket.unlink()
        (site.home.trust / "join.url").unlink()
        site.watch(listen)
        assert [row["state"] for row in data(home, "keys", "status")] == ["locked"]
        assert "can be restored" in gridctl(home, "doctor", "-o", "json", expect=Exit.NOT_VERIFIED).stdout
        assert "is locked" in keys("ann", "merge", *YES, expect=Exit.REFUSED)
        assert "is locked" in give("new/ann", expect=Exit.REFUSED)
        give("old/ann", "old/cy", "new/ann", "new/bob")
        assert "is locked" in keys("bob", "lock", *YES)
        assert "is not of tenant" in give("old/ann", expect=Exit.REFUSED)
        assert "no older checkpoint" in keys("ann", "merge", "--shares-lost", *YES)
        give("new/bob", "new/cy")
        assert "is whole" in keys("ann", "merge", *YES)
        assert Escrow(site.home.trust, "default").generations[escrow.public()] == secret
        assert data(home, "audit", "show", "--what", "key-unlock")[-1]["who"] == "bob"


@pytest.mark.matrix
def test_a_stolen_issuer_is_replaced_and_the_nodes_join_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Authority, "ephemeral", authority_with_root_key)
    with new_site() as site, new_site() as outdated:
        home, n1 = site.home.state, site.root / "n1" / "trust"
        shutil.copytree(site.home.trust, outdated.home.trust, dirs_exist_ok=True)
        site.watch()
        token = data(home, "enroll", "n[1-3]")["token"]
        for name in ("n1", "n2"):
            site.join(name, token, "--node", name, "--port", str(free_port()))
        agent, before = site.agent("n1", "serve"), identity.own_identity(site.home.trust)

        def answers() -> bool:
            return any(node["reachable"] for node in data(home, "nodes"))

        wait_for("n1 answers", answers)
        words = ("keys", "replace-issuer", "--passphrase-file", "-", *YES)
        gridctl(home, *words, types="wrong", expect=Exit.ERROR)
        assert not identity.is_revoked(before, site.home.trust)
        assert "until they join: n2 (" in gridctl(home, *words, types=PASSPHRASE, expect=Exit.UNKNOWN).stderr
        assert identity.is_revoked(before, n1)
        site.join("n3", token, "--node", "n3", expect=1)
        wait_for("n1 is refused", lambda: not answers())

        outdated.watch()
        stale = data(outdated.home.state, "enroll", "n[1-2]")["token"]
        assert "the token was not sent" in site.join("n1", stale, "--wait", "0", expect=1)
        token = data(home, "enroll", "n[1-2]")["token"]
        assert all("joined as" in site.join(name, token) for name in ("n1", "n2"))
        assert identity.is_revoked(before, site.root / "n2" / "trust")
        end(agent)
        site.agent("n1", "serve")
        wait_for("n1 answers again", answers)
        wait_for("it is audited", lambda: data(home, "audit", "show", "--what", "replace-issuer"))
