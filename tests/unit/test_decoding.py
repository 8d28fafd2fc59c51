"""Files as Linux, Windows and spreadsheets save them."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.common import toml_file
from gridctl.common.decoding import decode, decode_log
from gridctl.errors import ConfigError

MARKED = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
texts = st.text(st.characters(codec="utf-8", exclude_characters="\0\ufeff"))


@given(texts)
def test_plain_utf8_is_never_misread(text: str) -> None:
    assert decode(text.encode()) == "".join(decode_log([text.encode()])) == text


@given(texts.filter(bool), st.sampled_from(MARKED))
def test_a_byte_order_mark_names_the_encoding(text: str, encoding: str) -> None:
    content = f"\ufeff{text}".encode(encoding)
    assert decode(content) == "".join(decode_log(bytes([byte]) for byte in content)) == text


@pytest.mark.parametrize("text", ["ü", "spot;4,10 €\r\n", "Zoë’s", "São Paulo – £4", "1\u00a0234,5"])
def test_short_windows_1252(text: str) -> None:
    assert decode(text.encode("cp1252")) == text


@pytest.mark.parametrize("content", [b"", b"\xef\xbb\xbf"])
def test_an_empty_file_logs_nothing(content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    assert (decode(content), caplog.records) == ("", [])


def test_a_damaged_character_does_not_change_the_rest_of_a_log() -> None:
    assert "".join(decode_log([b"\xe2\x94 ", "│ 40°C".encode()])) == "\ufffd │ 40°C"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_toml_as_notepad_saves_it(tmp_path: Path, encoding: str) -> None:
    (path := tmp_path / "f.toml").write_bytes('# für\r\na = "4 €"\r\n'.encode(encoding))
    document = toml_file.document(path)
    assert (document.table, document.where("a")) == ({"a": "4 €"}, f"{path}, line 2")


def test_utf16_without_a_mark_is_refused_with_advice(tmp_path: Path) -> None:
    (path := tmp_path / "f.toml").write_bytes("a = 1\n".encode("utf-16-le"))
    with pytest.raises(ConfigError, match="save the file as UTF-8"):
        toml_file.document(path)
