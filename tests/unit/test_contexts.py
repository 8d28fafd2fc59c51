"""What people paste or type for a context is understood, or refused with a usage error."""

from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.common import contexts
from gridctl.errors import ConfigError, UsageError
from gridctl.trust.people import Invitation

INVITATION = Invitation(url="https://a:1", name="ann", role="viewer", ca_sha256="0" * 64, secret="s")


@settings(derandomize=True)
@given(st.lists(st.sampled_from(["https://", "a", ".", ":", ":80", "[::1]", "[", "/", "@", " ", "é"])))
def test_an_accepted_address_has_a_host_and_a_port(parts: list[str]) -> None:
    with suppress(UsageError):
        url = contexts.check_url("".join(parts))
        assert contexts.check_url(url) == url
        assert HTTPConnection(url.removeprefix("https://")).port == 80


@settings(derandomize=True)
@given(st.integers(0, len(INVITATION.encode()) - 1))
def test_a_token_may_be_wrapped_but_not_cut(at: int) -> None:
    token = INVITATION.encode()
    assert Invitation.decode(f"{token[:at]}\r\n {token[at:]}") == INVITATION
    with pytest.raises(UsageError):
        Invitation.decode(token[:at])


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"fleet":"f","person":"p","role":"r","urls":[]}'])
def test_a_damaged_context_is_named(tmp_path: Path, content: bytes) -> None:
    contexts.folder(tmp_path, "prod").mkdir(parents=True)
    (tmp_path / "contexts/prod/context.json").write_bytes(content)
    with pytest.raises(ConfigError, match=r"context\.json is damaged"):
        contexts.load(tmp_path, "prod")


@pytest.mark.parametrize("name", ["", "..", "a/b", ".current"])
def test_a_name_stays_in_its_folder(tmp_path: Path, name: str) -> None:
    with pytest.raises(UsageError):
        contexts.folder(tmp_path, name)
