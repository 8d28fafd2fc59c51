"""`config`, the support bundle, man pages and the pager, on a home without a controller."""

import os
import pty
import subprocess
import tarfile
import termios
from pathlib import Path

import pytest

from gridctl.cli.exits import Exit
from support.fleets.command_line import COMMAND, data, environment, gridctl
from support.fleets.swap_fleet import swap_fleet
from support.programs import need

NOTIFY = """[[receiver]]
name = "chat"
kind = "webhook"
url = "https://chat.invalid/hooks/hush1?k=hush2"
secret = "hush3"
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "fleet.toml").write_text('[fleet]\nname = "lab"\nfoo = 1\n')
    (tmp_path / "policy.toml").write_text("\n[slo]\npause_ms = 1000\n")
    (tmp_path / "notify.toml").write_text(NOTIFY)
    return tmp_path


def test_doctor_does_not_recommend_signing_without_a_keyring(home: Path) -> None:
    (home / "journal").mkdir()
    no_keyring = {"PYTHON_KEYRING_BACKEND": "keyring.backends.fail.Keyring"}
    text = subprocess.run(
        [*COMMAND, "doctor"], env=environment(home) | no_keyring, capture_output=True, text=True, check=False
    ).stdout
    assert "signing needs a keyring" in text
    assert "audit sign" not in text


def test_config_shows_origins_and_validates(home: Path) -> None:
    shown = {setting["key"]: setting for setting in data(home, "config", "show")}
    assert shown["slo.pause_ms"]["origin"] == f"{home}/policy.toml, line 3"
    assert shown["fleet.read_only"]["origin"] == "default"
    assert shown["receiver[0].url"]["value"] == "https://chat.invalid/[redacted]"
    assert "hush" not in str(shown)
    assert "foo" in gridctl(home, "config", "validate").stdout
    gridctl(home, "config", "validate", "--strict", expect=Exit.NOT_VERIFIED)
    assert {setting["file"] for setting in data(home, "config", "show", "policy.toml")} == {"policy"}
    gridctl(home / "other", "config", "validate", "--strict", str(home / "policy.toml"))
    gridctl(home, "config", "validate", "missing/policy.toml", expect=2)
    (home / "policy.toml").write_text("nonsense = 1")
    assert (
        "policy.toml, line 1"
        in gridctl(home / "other", "config", "validate", str(home), expect=Exit.NOT_VERIFIED).stdout
    )
    assert "pause_ms" in gridctl(home, "config", "schema").stdout


@pytest.mark.parametrize("notify", [NOTIFY, NOTIFY.replace('"webhook"', '"hush4"')], ids=["valid", "broken"])
def test_the_bundle_has_no_secret(home: Path, notify: str) -> None:
    (home / "notify.toml").write_text(notify)
    (home / "controller.log").write_text("started\nPOST https://a.invalid/hush5\npostgresql://a:hush6@db/x\n")
    file = home / "bundle.tar.gz"
    gridctl(home, "doctor", "--bundle", str(file), expect=Exit.NOT_VERIFIED)
    with tarfile.open(file) as archive:
        text = b"".join(archive.extractfile(member).read() for member in archive).decode()
        assert not any("finops" in name for name in archive.getnames())
    assert "started" in text
    assert "slo.pause_ms" in text
    assert "hush" not in text
    assert file.stat().st_mode & 0o077 == 0


def test_another_tools_word_gets_ours(home: Path) -> None:
    assert "`gridctl fleet`" in gridctl(home, "status", expect=Exit.USAGE).stderr


def test_man_reads_the_pages(home: Path) -> None:
    need("man", "groff")
    gridctl(home, "help", "man", str(home))
    shown = subprocess.run(
        ["man", "--warnings", "-M", home, "gridctl-swap-now"], capture_output=True, text=True, check=True
    )
    assert "--assume-dead" in shown.stdout
    assert "troff" not in shown.stderr


@pytest.mark.parametrize(
    ("lines", "form", "paged"), [(5, "table", True), (99, "table", False), (5, "csv", False)]
)
def test_only_a_tall_table_is_paged(home: Path, lines: int, form: str, paged: bool) -> None:
    master, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (lines, 80))
    env = environment(home, GRIDCTL_PAGER=f"tee {home}/paged", TERM="xterm")
    subprocess.run(
        [*COMMAND, "help", "exit-codes", "-o", form],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env=env,
        check=True,
    )
    os.close(master)
    os.close(terminal)
    assert (home / "paged").exists() == paged


def test_doctor_fails_for_a_silent_agent_only_if_asked() -> None:
    with swap_fleet() as own:
        own.nodes("n1")
        own.agents["n1"].end()
        own.controller()
        assert "unreachable" in gridctl(own.root, "doctor").stdout
        gridctl(own.root, "doctor", "--fail-unknown", expect=Exit.NOT_VERIFIED)
