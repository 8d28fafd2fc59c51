"""The controller's init container, outside a pod."""

import tomllib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridctl.config.ha_settings import require_settings
from gridctl.deploy.kubernetes import prepare as preparing
from gridctl.deploy.kubernetes.prepare import Pod, as_toml, prepare
from gridctl.errors import ConfigError, GridctlError
from gridctl.home import Home
from gridctl.trust import KeyringUnavailable, keyrings
from support.services.postgres import postgres

NODE = '\n[[node]]\nname = "n0"\nurl = "https://127.0.0.1:1"\n'


@pytest.fixture
def pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pod:
    def as_in_a_pod() -> None:
        raise KeyringUnavailable("no keyring")

    monkeypatch.setattr(keyrings, "backend", as_in_a_pod)
    (tmp_path / "fleet.toml").write_text('[fleet]\nname = "prod"')
    (tmp_path / "policy.toml").write_text("auto = true")
    (tmp_path / "values.json").write_text('{"fleet": {"name": ""}}')
    return Pod(name="g-0", config=str(tmp_path), listen="g-0.g:7440", passphrase="p" * 32)


def keys(home: Home) -> list[bytes]:
    return [(home.trust / name).read_bytes() for name in ("ca.crt", "issuer.crt")]


VALUES = st.recursive(
    st.text() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.datetimes(),
    lambda inner: st.lists(inner, min_size=1) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


@pytest.mark.matrix
@given(st.dictionaries(st.text(), VALUES))
def test_a_merged_file_reads_back_the_same(document: dict[str, object]) -> None:
    assert tomllib.loads(as_toml(document)) == document


def test_a_restart_takes_new_values_and_keeps_keys_and_nodes(pod: Pod, tmp_path: Path) -> None:
    prepare(home := Home.at(tmp_path / "home"), pod)
    before = keys(home)
    home.fleet_file.write_text(home.fleet_file.read_text() + NODE)
    (tmp_path / "fleet.toml").write_text('[fleet]\nname = "other"')
    with pytest.raises(ConfigError, match="set fleet=prod"):
        prepare(home, pod)
    (tmp_path / "policy.toml").write_text("atuo = false")
    with pytest.raises(ConfigError, match=r"chart's values.*policy.toml, line 1"):
        prepare(home, pod)
    assert home.policy_file.read_text() == "auto = true"

    (tmp_path / "policy.toml").unlink()
    (tmp_path / "fleet.toml").write_text(new := '[fleet]\nname = "prod"\nread_only = true')
    prepare(home, pod)
    assert tomllib.loads(home.fleet_file.read_text()) == tomllib.loads(new + NODE)
    assert (home.policy_file.read_text(), keys(home)) == ("", before)


def test_an_old_issuer_is_renewed(pod: Pod, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare(home := Home.at(tmp_path / "home"), pod)
    root, issuer = keys(home)
    monkeypatch.setattr(preparing, "RENEW_BEFORE_S", 91 * 86400)
    prepare(home, replace(pod, passphrase="a wrong one does not stop the controller"))
    assert keys(home) == [root, issuer]
    prepare(home, pod)
    assert keys(home)[0] == root
    assert keys(home)[1] != issuer


def test_pods_share_one_fleet_even_if_the_first_loses_its_volume(pod: Pod, tmp_path: Path) -> None:
    first, second, emptied = (Home.at(tmp_path / name) for name in "abc")
    (history := tmp_path / "history").mkdir()
    with postgres() as server:
        pod = replace(pod, database=server.url(server.new_database()), sealing_key="k", history=str(history))
        prepare(first, pod)
        prepare(second, replace(pod, name="g-1", listen="g-1.g:7440"))
        with pytest.raises(GridctlError, match="another fleet"):
            prepare(emptied, replace(pod, sealing_key="of another release"))
        prepare(emptied, pod)
    assert keys(first) == keys(second) == keys(emptied)
    prepare(first, replace(pod, listen="g-0.new:7440"))  # with the database down
    assert require_settings(first).listen == "g-0.new:7440"
    with pytest.raises(ConfigError, match="is in PostgreSQL"):
        prepare(first, replace(pod, database=""))
