"""Export a checkpoint into a new folder. Its files stay encrypted until they reach this process."""

import importlib.util
import os
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gridagent.common.host.fsync import sync_folder
from gridagent.node.checkpoint.keys import Offers
from gridagent.node.checkpoint.reader import Reader
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.wire import Holder
from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.errors import GridctlError, Refused, UsageError
from gridctl.model.recovery.checkpoints import EXPORTER, Checkpoint, CheckpointRequest, Exported, ExportGrant

#: (tier, holder, path) -> the encrypted file. Raises `OSError`.
Fetch = Callable[[str, Holder, str], bytes]


class ControllerSource:
    """Keys and files from the controller, which audits the release."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def find(self, request: CheckpointRequest) -> Checkpoint:
        return self._client.request(routes.CHECKPOINT_EXPORT, request)

    def grant(self, request: CheckpointRequest) -> ExportGrant:
        route = routes.CHECKPOINT_EXPORT
        return self._client.call(route.method, route.target(), ExportGrant, request, route.timeout_s)

    def fetch(self, tier: str, holder: Holder, path: str) -> bytes:
        request = CheckpointRequest(name=path, other=holder.node, tier=tier)
        try:
            return self._client.request(routes.CHECKPOINT_FILE, request)
        except Refused as error:
            kinds = {"unknown-checkpoint": FileNotFoundError, "node-unreachable": ConnectionError}
            raise kinds.get(error.code, OSError)(error.text) from None


@dataclass(frozen=True)
class _Store:
    fetch: Fetch
    tier: str
    holder: Holder

    def get(self, path: str) -> bytes:
        return self.fetch(self.tier, self.holder, path)


@dataclass
class _Places:
    trust: Path
    fetch: Fetch

    def holder_store(self, tier: str, holder: Holder) -> _Store:
        return _Store(self.fetch, tier, holder)


def check_possible(folder: Path, form: str) -> None:
    """Raise `UsageError` now for what would fail after the keys were released."""
    for package in ("torch", "numpy", *(["safetensors"] if form == "safetensors" else [])):
        if importlib.util.find_spec(package) is None:
            raise UsageError(f"an export needs {package}: run `pip install '.[export]'` in a clone")
    if os.path.lexists(folder):
        raise UsageError(f"{folder} exists and is not overwritten: name a new folder")
    if not folder.parent.is_dir() or not os.access(folder.parent, os.W_OK):
        raise UsageError(f"{folder.parent} is not a folder that you can write to")


def export(wanted: Exported, grant: Callable[[str], ExportGrant], fetch: Fetch, module: str = "") -> Exported:
    """Write the folder, which appears only once it is complete. Raises `GridctlError`.

    `grant` releases the keys for a single-use public key. `module` names the model for safetensors.
    """
    from gridagent.train.checkpoint.export import write

    folder, offers = Path(wanted.folder), Offers(EXPORTER)
    scratch = Path(tempfile.mkdtemp(".part", f".{folder.name}.", folder.parent))
    try:
        granted, draft = grant(offers.make()), scratch / "export"
        (scratch / "ca.crt").write_text(granted.ca)
        reader = Reader(_Places(scratch, fetch), granted.release, offers.redeem(granted.release))
        draft.mkdir(0o700)
        written = write(reader, draft, wanted.format, module, reader.models())
        skipped = (f"a copy was skipped: {flaw}" for flaw in reader.flaws.values())
        done = msgspec.structs.replace(
            wanted,
            who=granted.who,
            bytes=sum(path.stat().st_size for path in draft.rglob("*") if path.is_file()),
            notes=[*wanted.notes, *written.notes, *skipped],
            hints=[hint.replace('"FOLDER', f'"{folder}') for hint in written.hints],
        )
        (draft / "export.json").write_bytes(msgspec.json.format(msgspec.json.encode(done)))
        draft.rename(folder)
        sync_folder(folder.parent)
    except (CheckpointError, OSError) as error:
        raise GridctlError(f"{wanted.checkpoint} was not exported: {error}") from error
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return done
