"""A join token is read as people paste it."""

import io
import textwrap

import pytest

from gridagent.common.enrolment import JoinToken
from gridagent.common.identity import IdentityError
from gridagent.node.joining.command import read_token

TOKEN = JoinToken(url="https://head:7440", ca_sha256="a" * 64, secret="s", node="", listen="")


@pytest.mark.parametrize("width", [30, 61, 76, 1000])
@pytest.mark.parametrize("form", ["{}\n", "\r\n  {}\r\n", '"{}"\n', "`{}`\n"])
def test_a_wrapped_or_quoted_token_is_read_without_waiting_for_more(width, form):
    stream = io.StringIO(form.format(textwrap.fill(TOKEN.encode(), width)) + "Regards")
    assert read_token(stream) == TOKEN
    assert stream.read() == "Regards"


@pytest.mark.parametrize("text", ["", "\n", TOKEN.encode()[:-9]])
def test_an_incomplete_token_is_refused(text):
    with pytest.raises(IdentityError, match="incomplete"):
        read_token(io.StringIO(text))
