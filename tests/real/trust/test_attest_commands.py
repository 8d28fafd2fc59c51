"""`gridctl attest`, doctor and the console, as docs/security/keys-and-attestation.md leads through them."""

from gridctl.actions.attestation import RECORD, VERIFY, status
from gridctl.actions.verb import Answers
from gridctl.cli.exits import Exit
from gridctl.control.doctor import checks
from support.fleets.agents import wait_for
from support.fleets.command_line import data, gridctl
from support.fleets.console_person import Person, sit
from support.fleets.swap_fleet import swap_fleet
from support.services.swtpm import Tpms

BECAUSE = ("--yes", "--reason", "newly installed")


async def sees_the_failed_node_first(person: Person) -> None:
    await person.types(":attestation")
    await person.presses("enter")
    views = person.app.views
    await person.sees("the failed node", lambda: "attestation" in views and views["attestation"].row())
    assert views["attestation"].row().changed_pcrs == [4]


def test_from_enrolled_nodes_to_an_update_and_a_new_board() -> None:
    with Tpms() as tpms, swap_fleet() as fleet:
        socket = tpms.root / "board"
        socket.symlink_to(tpms.start("old").folder)
        fleet.nodes("n1", config=f'tpm = "swtpm:path={socket}/socket"')
        fleet.nodes("n2", config=tpms.start("n2").config)
        client, policy = fleet.controller(), fleet.home.policy_file

        def attest(*words: str, expect: int = 0) -> str:
            done = gridctl(fleet.root, "attest", *words, expect=expect)
            return done.stdout + done.stderr

        assert "endorsement.pem" in attest("verify", expect=Exit.NOT_VERIFIED)
        assert "no node 'n3'" in attest("verify", "n[1-3]", expect=Exit.NOT_FOUND)
        (fleet.home.trust / "endorsement.pem").write_text(tpms.maker.pem)
        policy.write_text(ours := '[attestation]\ntimeout_s = 100\nmode = "require" # ours')
        assert 'nodes = "n[1-2]"' in attest("baseline")
        assert policy.read_text() == ours
        attest("baseline", "--save", *BECAUSE)
        assert policy.read_text().startswith(ours)
        wait_for("routine quotes", lambda: all(verdict.attested for verdict in status(client).nodes))
        assert [node["status"]["attestation"] for node in data(fleet.root, "nodes")] == ["attested"] * 2

        tpms.by_name["n2"].extend(4)
        assert "name the node" in attest("baseline", "--save", *BECAUSE, expect=Exit.NOT_VERIFIED)
        for form in ("wide", "json", "yaml", "csv"):
            assert "PCR 4 (boot loader)" in attest("status", "n2", "-o", form)
        assert [check.state for check in checks(fleet.home) if check.what == "attestation"] == ["ok", "fail"]
        sit(fleet, sees_the_failed_node_first)
        assert "baseline-2 for n2" in RECORD.do(client, "n2", Answers("ann", "updated", "baseline"))
        assert "n2 is attested" in VERIFY.do(client, "n2", Answers("ann"))

        new = tpms.start("new")
        socket.unlink()
        socket.symlink_to(new.folder)
        assert "gridctl attest forget n1" in attest("verify", expect=Exit.NOT_VERIFIED)
        attest("forget", "n1", *BECAUSE)
        attest("verify")
        audited = [action["what"] for action in data(fleet.root, "audit", "show")]
        assert [audited.count(what) for what in ("tpm-bound", "baseline", "tpm-forgotten")] == [3, 2, 1]
