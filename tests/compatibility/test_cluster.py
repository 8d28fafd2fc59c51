"""A release's backup and its PostgreSQL database each give its home back, with tenants and a split key."""

import json
import subprocess
from contextlib import closing

import pytest

from compatibility.cli_site import JOURNAL, PASSPHRASE, YES, lost, unpack
from compatibility.forked_site import ForkedSite
from compatibility.releases import having
from support.marks import in_full
from support.programs import need
from support.services.postgres import postgres

*EARLIER, NEWEST = having("cluster.tar.gz")


@pytest.fixture
def site(release, tmp_path):
    facts = json.loads((unpack(release / "cluster.tar.gz", tmp_path) / "facts.json").read_text())
    with closing(ForkedSite(tmp_path, f"{facts['day']}T01:00")) as site:
        site.facts = facts
        yield site


def check_home(site):
    assert list(lost(site.facts["journal"], site.data(*JOURNAL))) == []
    assert list(lost(site.facts["tenants"], site.data("tenant", "list"))) == []
    assert [key["state"] for key in site.data("keys", "status") if key["tenant"] == "default"] == ["locked"]
    site.unlock("ann", "cy")
    assert list(lost(site.facts["keys"], site.data("keys", "status"))) == []


@pytest.mark.parametrize("release", [*EARLIER, NEWEST], ids=lambda path: path.name)
def test_the_backup_restores(site):
    site.run("gridctl", "backup", "restore", "home.gridbackup", "--passphrase-file", "-", types=PASSPHRASE)
    site.watch()
    check_home(site)


@pytest.mark.parametrize("release", [NEWEST, *in_full(*EARLIER)], ids=lambda path: path.name)
def test_a_new_controller_joins_the_database_and_leads(site):
    with postgres() as server:
        url = server.url(server.new_database())
        load = [
            need("psql"),
            "--no-psqlrc",
            "--set",
            "ON_ERROR_STOP=1",
            "--file",
            site.root / "database.sql",
            url,
        ]
        subprocess.run(load, check=True, stdout=subprocess.DEVNULL)
        invitation = json.loads((site.root / "invitation.json").read_text())
        invitation["database"], invitation["settings"]["history"] = url, str(site.root / "history")
        (site.root / "invitation.json").write_text(json.dumps(invitation))
        site.run("gridctl", "ha", "join", "invitation.json", "--listen", "127.22.1.9:7440")
        site.watch()
        site.until(site.leads)
        check_home(site)
        site.run("gridctl", "tenant", "add", "later", "--users", "bob", *YES)
        site.close()  # while the database still runs
