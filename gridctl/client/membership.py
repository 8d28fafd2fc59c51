"""Add a context with an invitation, and keep its certificate fresh."""

import re
import shutil
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import structs

from gridctl.client.api import Client
from gridctl.client.transport import locked
from gridctl.common import contexts
from gridctl.errors import GridctlError, UsageError
from gridctl.home import Home


def add_context(home: Home, name: str, token: str, urls: Sequence[str] = ()) -> Home:
    """Create a context in the local `home`, whole or not at all, and return its home."""
    from gridctl.trust import IdentityError, onboarding, people

    folder, invitation = contexts.folder(home.config, name), people.Invitation.decode(token)
    if name == contexts.LOCAL or folder.exists():
        raise UsageError(f"the context {name} exists: choose another name, or see `gridctl context remove`")
    known = tuple(dict.fromkeys(map(contexts.check_url, [*re.split("[#,]", invitation.url), *urls])))
    folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = Path(tempfile.mkdtemp(prefix=".", dir=folder.parent))
    try:
        (draft / "trust").mkdir(mode=0o700)
        problems = []
        for url in known:
            try:
                got = onboarding.join(structs.replace(invitation, url=url), draft / "trust")
                break
            except IdentityError as error:
                problems.append(str(error))
        else:
            raise GridctlError("; ".join(dict.fromkeys(problems)))
        got.install(draft / "trust")
        contexts.save(
            draft,
            contexts.Context(name, got.peer.fleet, got.peer.name, invitation.role, known, got.renew_unix_s),
        )
        draft.rename(folder)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return home.in_context(name)


def renew_if_due(home: Home, client: Client) -> None:
    """Renew a context's certificate. After a failure the old one serves, and the next command tries again."""
    if home.context is None or time.time() < home.context.renew_unix_s:
        return
    from gridctl.trust import IdentityError, onboarding

    with suppress(GridctlError, IdentityError, OSError):
        stored = contexts.load(home.personal, home.context.name)
        if time.time() < stored.renew_unix_s:
            return
        got = onboarding.renew(
            stored.person, home.trust, partial(client.call, "POST", "/v1/renew", dict[str, Any])
        )
        with locked(home.trust):
            got.install(home.trust)
        contexts.save(home.config, replace(stored, renew_unix_s=got.renew_unix_s))


def expiry_note(home: Home) -> str:
    """Return a line if the context's certificate has expired; a controller just hangs up on that."""
    from gridctl.trust import IdentityError, own_identity

    with suppress(IdentityError):
        if own_identity(home.trust).not_after_unix_s < time.time():
            return (
                "your certificate has expired: remove the context, and ask an admin for `gridctl team invite`"
            )
    return ""
