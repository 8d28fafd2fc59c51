"""Redact secrets from text before it is stored. Linear-time, since the input may be hostile.

The value of any option, variable or member whose name matches `SECRET_NAMES` is replaced. The values that
this process has been given under such names are replaced wherever they stand. So are logins in URLs, private
keys, Authorization headers and tokens of known formats. It errs toward redacting too much.
"""

import functools
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

SECRET_NAMES = ("*KEY*", "*TOKEN*", "*SECRET*", "*PASS*", "*CRED*", "*AUTH*")
REDACTED = "[redacted]"

_BLOCK_CHARS = 1 << 16
#: A longer value may be split in two if its line is longer than a block.
_VALUE_CHARS = 1 << 12
#: The most lines that a private key logged line by line is assumed to have.
_KEY_LINES_MAX = 512

#: A shorter value would be found in harmless text.
_SECRET_CHARS_MIN = 8
#: Words of training's settings in which one of `SECRET_NAMES` stands by chance.
_SETTING_WORDS = re.compile(
    r"TOKENI[SZ]|(?<!API_)(?<!ACCESS_)(?<!HF_)TOKENS|TOKEN_(?:IDS?|TYPE|LEN|LENGTH|COUNT|LEVEL|DROP|BUDGET|LIMIT)"
    r"|(?:^|_)(?:PAD|BOS|EOS|EOT|UNK|SEP|CLS|MASK|STOP|START|END|PLACEHOLDER|INITIALIZER|PER)_TOKEN"
    r"|(?:^|_)(?:TEXT|INPUT|OUTPUT|LABEL|PROMPT|RESPONSE|CHOSEN|REJECTED|IMAGE|CAPTION|JSON|METRIC|SORT)_KEY"
    r"|KEYPOINT|KEYWORD|KEYFRAME|KEY_VALUE|KEY_DIM|MONKEY|BYPASS|PASSES|PASSAGE|PASS_AT|AUTHOR(?!I)"
)
#: What follows a word in names that are common in a training's log, and hold no secret.
_HARMLESS = {
    "KEY": r"(?!Error:)",
    "TOKEN": r"""(?!izer|(?:s|_id)\w{0,20}["']?[ \t]{0,8}[=: ][ \t]{0,8}[0-9][0-9.]{0,14}(?![^\s,;)}]))""",
}
_WORDS = [*(name.strip("*") for name in SECRET_NAMES), "SIGNATURE"]
_WORD = "|".join(word + _HARMLESS.get(word, "") for word in _WORDS)
_QUOTED = r'"(?:[^"\\\n]|\\.)*"?' + r"|'[^'\n]*'?"
#: A value continues after a comma, unless a space, a quote or another name follows.
_BARE = r"""[^\s,;&"'\\]|[,;&](?![\s"']|[\w.-]{1,40}["']?[=:])|\\[^\s"']"""
_VALUE = rf"""\\"[^"\n]*"?|(?:{_QUOTED})(?:[^\s,;&"'\\}}\])]|{_QUOTED})*|(?:{_BARE})(?:{_BARE}|{_QUOTED})*"""
_REST = r"[\w.-]{0,40}"
#: A value may be on the next line, if that is indented.
_GAP = r"[ \t]{0,8}(?:\\?\r?\n[ \t]{1,40})?"
#: NAME=value, NAME: value, "name": "value". The bounds keep it linear.
_SET = re.compile(
    rf"""((?:{_WORD}){_REST}\\?["']?[ \t]{{0,8}}(?:=>|:=|=|:(?!/)){_GAP})"""
    rf"(?:(?:Bearer|Basic)[ \t]+)?(?:{_VALUE})",
    re.IGNORECASE,
)
#: --name value
_OPTION = re.compile(
    rf"(?<![\w-])(--?[\w-]{{0,40}}?(?:{_WORD}){_REST}[ \t]+)(?!--|\[)(?:{_VALUE})", re.IGNORECASE
)
#: A header's value has several words, and quotes in some schemes.
_HEADER = re.compile(
    r"""(authorization\\?["']?[ \t]{0,8}[:=][ \t]{0,8})"""
    r"""(?:(?:Digest|AWS4[\w-]{0,40}|OAuth|Hawk|Signature)[ \t][^\n]*|\\?["'][^"'\n]*|[^\s"'][^"'\n]*)""",
    re.IGNORECASE,
)
_BEARER = re.compile(r"\b((?:Bearer|Basic)[ \t]+)[\w.~+/=-]{8,}", re.IGNORECASE)
#: Everything before the last @, including a bare token or a password that contains path characters.
_LOGIN = re.compile(
    r"""(://)(?:[^\s"'<>/:@]{0,256}:(?![0-9]{1,5}(?![^\s/"']))(?:(?!://)[^\s"'<>]){0,256}|[^\s"'<>/]{0,512})@"""
)
#: AWS, GitHub, Hugging Face, GitLab, Slack, OpenAI and the like, JSON web tokens.
_KNOWN_TOKENS = re.compile(
    r"\b(?:(?:AKIA|ASIA)[0-9A-Z]{16}|(?:gh[pousr]|hf)_[A-Za-z0-9]{20,}|(?:github_pat_|glpat-|nvapi-|xox[abeoprs]-)"
    r"[\w-]{20,}|sk-(?:proj-|ant-)?[A-Za-z0-9_]{20,}|eyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]{8,})"
)
#: A name at the end of a line: the value may be on the next.
_OPEN_CHARS = 160
_OPEN = re.compile(rf"""(?:{_WORD}){_REST}["']?[ \t]{{0,8}}(?:=>|:=|=|:)[ \t]{{0,8}}\\?$""", re.IGNORECASE)
_BEGIN = re.compile(r"-----BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY(?: BLOCK)?-----")
_END = re.compile(r"-----END [A-Z0-9 ]{0,30}PRIVATE KEY")
_PRIVATE = re.compile(rf"({_BEGIN.pattern})(?:(?!-----END).){{0,16384}}", re.DOTALL)
_KEY_LINE = re.compile(r"[A-Za-z0-9+/]{20,}={0,2}")
_URL = re.compile(r"\b((?:https?|smtps?)://)(?:\S*@)?([^\s/?#]*)(\S*)", re.IGNORECASE)
_SPLIT_POINT = re.compile(rf"{_WORD}|://|Bearer|Basic", re.IGNORECASE)


def is_secret(name: str) -> bool:
    """Return whether the name of a variable, option or member looks like a secret's."""
    return resembles_secret(name) and resembles_secret(
        _SETTING_WORDS.sub("_", name.upper().replace("-", "_"))
    )


def resembles_secret(name: str) -> bool:
    """Like `is_secret`, but also for a setting such as `max_new_tokens`."""
    return any(fnmatchcase(name.upper(), pattern) for pattern in SECRET_NAMES)


def secrets_in(environ: Mapping[str, str], argv: Sequence[str]) -> list[str]:
    """Return the secrets among a process's variables and arguments, line by line, the longest first."""
    named = list(environ.items())
    for before, word in zip(["", *argv], argv, strict=False):
        name, equals, value = word.partition("=")
        if equals and " " not in name:
            named.append((name, value))
        if before.startswith("-") and "=" not in before and not word.startswith("--"):
            named.append((before, word))
    values = (value for name, value in named if is_secret(name) and not os.path.exists(value))
    lines = {line.strip() for value in values for line in value.splitlines()}
    long = (line for line in lines if len(line) >= _SECRET_CHARS_MIN and not line.startswith("-----"))
    return sorted(long, key=len, reverse=True)


@functools.cache
def own_secrets() -> list[str]:
    """Return the secrets that this process has been given."""
    return secrets_in(os.environ, sys.argv)


def redacted_text(text: str) -> str:
    """Return the text without secret values, logins in URLs and private keys."""
    for secret in own_secrets():
        text = text.replace(secret, REDACTED)
    text = _PRIVATE.sub(rf"\1{REDACTED}", _redact_truncated_key(text))
    return "".join(_redact_lines(block) for block in _blocks(text))


def without_secrets(text: str) -> str:
    """Redact known forms of secrets, and all of a URL but its host: a webhook's path is its password."""
    return redacted_text(
        _URL.sub(lambda url: url[1] + url[2] + (f"/{REDACTED}" if url[3][1:] else url[3]), text)
    )


def _redact_truncated_key(text: str) -> str:
    """Redact the remainder of a private key whose BEGIN line was cut off."""
    end, begin = _END.search(text), _BEGIN.search(text)
    if end is None or (begin is not None and begin.start() < end.start()):
        return text
    lines = text[: end.start()].split("\n")
    first = len(lines) - 1
    while first and len(lines) - first < _KEY_LINES_MAX and _is_key_line(lines[first - 1]):
        first -= 1
    return "\n".join([*lines[:first], REDACTED, lines[-1] + text[end.start() :]])


def _is_key_line(line: str) -> bool:
    """Return whether a line may belong to a private key, ignoring any log prefix."""
    words = line.split()[-1:]
    return bool(words and (_KEY_LINE.fullmatch(words[0]) or words == [line.strip()]))


class SplitSecrets:
    """Redacts secrets that span several log records: a private key, or a value on the line after its name."""

    def __init__(self) -> None:
        self._left = 0  #: how many more lines may belong to the key
        self._named = ""  #: the end of the previous line, if it names a secret whose value is still to come

    def redacted(self, line: str, message: str) -> str:
        """Return the redacted line. `message` is the line without the log's wrapper."""
        text = message.rstrip("\r\n")
        named, open_ = self._named, _OPEN.search(text[-_OPEN_CHARS:])
        self._named = open_[0] if open_ else ""
        if named and text.strip() and (named.endswith("\\") or text[0] in " \t" or " " not in text):
            return line[: line.rfind(text)] + REDACTED
        if begin := _BEGIN.search(line):
            self._left = 0 if _END.search(line, begin.end()) else _KEY_LINES_MAX
        elif self._left:
            self._left = 0 if _END.search(line) else self._left - 1
            if self._left and _is_key_line(line):
                return REDACTED
        return line


def _blocks(text: str) -> Iterator[str]:
    """Split the text into bounded blocks of whole lines: a regex search blocks all other threads."""
    start = 0
    while start < len(text):
        end = start + _BLOCK_CHARS
        if end < len(text):
            line = text.rfind("\n", start, end) + 1
            while line and text[line] in " \t":  # it may be the value of the line before
                line = text.rfind("\n", start, line - 1) + 1
            names = _SPLIT_POINT.search(text, max(start + 1, end - _VALUE_CHARS), end + 16)
            end = line or (names.start() if names else end)
        yield text[start:end]
        start = end


def _redact_lines(text: str) -> str:
    text = _HEADER.sub(rf"\1{REDACTED}", text)
    text = _SET.sub(rf"\1{REDACTED}", text)
    text = _OPTION.sub(rf"\1{REDACTED}", text)
    text = _BEARER.sub(rf"\1{REDACTED}", text)
    text = _LOGIN.sub(rf"\1{REDACTED}@", text)
    return _KNOWN_TOKENS.sub(REDACTED, text)


def redacted_argv(argv: Sequence[str]) -> list[str]:
    """Redact a command line, including the argument after an option that looks like a secret's."""
    found: list[str] = []
    hide = False
    for word in argv:
        name, equals, value = word.partition("=")
        option = word.startswith("-")
        if hide and not word.startswith("--"):
            found.append(REDACTED)
        elif equals and " " not in name and resembles_secret(name):
            found.append(f"{name}={REDACTED if is_secret(name) else redacted_text(value)}")
        else:
            found.append(redacted_text(word))
        hide = option and not equals and is_secret(word)
    return found


def redacted(value: Any) -> Any:
    """Redact nested builtins: search strings, and replace non-numeric members that have a secret's name."""
    if isinstance(value, dict):
        return {
            key: REDACTED
            if is_secret(str(key)) and isinstance(item, str | list | tuple | dict)
            else redacted(item)
            for key, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [redacted(item) for item in value]
    return redacted_text(value) if isinstance(value, str) else value
