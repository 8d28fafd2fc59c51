"""Contexts: the controllers on other machines that this user has a certificate for.

contexts/NAME/context.json   a `Context`
contexts/NAME/trust/         the user's key and certificate
contexts/.current            the name that `gridctl context use` chose
"""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from gridagent.common.host.fsync import write_file
from gridctl.errors import ConfigError, UsageError

#: Names the controller of this machine's home.
LOCAL = "local"
VARIABLE = "GRIDCTL_CONTEXT"
_FILE = "context.json"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@dataclass(frozen=True)
class Context:
    """`person` and `role` are for display: the controller reads them from the certificate."""

    name: str
    fleet: str
    person: str
    role: str
    urls: tuple[str, ...]  #: of its controllers, the last known leader first
    renew_unix_s: float = 0.0  #: when the certificate is due for renewal


def folder(config: Path, name: str) -> Path:
    """Return where a context is kept. Raises `UsageError` for an invalid name."""
    if not _NAME.fullmatch(name):
        raise UsageError(f"invalid context name {name[:70]!a}: use letters, digits, dots and dashes")
    return config / "contexts" / name


def names(config: Path) -> list[str]:
    """Return the names of all contexts but `LOCAL`."""
    return sorted(p.parent.name for p in config.glob(f"contexts/*/{_FILE}") if _NAME.fullmatch(p.parent.name))


def current(config: Path) -> str:
    """Return the name that `choose` stored."""
    try:
        return (config / "contexts" / ".current").read_text("utf-8", "replace").strip() or LOCAL
    except (FileNotFoundError, NotADirectoryError):
        return LOCAL


def choose(config: Path, name: str) -> None:
    """Make a context the default."""
    if name != current(config):
        _replace(config / "contexts" / ".current", name)


def load(config: Path, name: str) -> Context:
    """Read a context. Raises `UsageError` if there is none of this name, `ConfigError` if it is damaged."""
    import msgspec

    path = folder(config, name) / _FILE
    try:
        found = msgspec.convert({**json.loads(path.read_bytes()), "name": name}, Context)
        if not [check_url(url) for url in found.urls]:
            raise ValueError("it has no URL")
    except FileNotFoundError:
        known = ", ".join([LOCAL, *names(config)])
        raise UsageError(f"there is no context {name}; `gridctl context use` takes: {known}") from None
    except (ValueError, TypeError, msgspec.MsgspecError, UsageError) as error:
        raise ConfigError(
            f"{path} is damaged ({error}): correct it, or remove the context and add it again"
        ) from None
    return found


def save(into: Path, context: Context) -> None:
    """Write a context into its folder."""
    _replace(into / _FILE, json.dumps({k: v for k, v in vars(context).items() if k != "name"}, indent=1))


def check_url(text: str) -> str:
    """Return "https://HOST:PORT" for that or for "HOST:PORT". Raises `UsageError`."""
    try:
        parts = urlsplit(text if "://" in text else f"https://{text}")
        plain = re.fullmatch(r"[A-Za-z0-9._:\[\]-]+", parts.netloc) and parts.path in ("", "/")
        if plain and parts.scheme == "https" and parts.port and (parts.hostname or "").encode("idna"):
            return f"https://{parts.netloc}"
    except ValueError:
        pass
    raise UsageError(f"invalid controller address {text[:80]!a}: expected https://HOST:PORT")


def _replace(path: Path, text: str) -> None:
    write_file(path, f"{text}\n".encode(), None, durable=False)
