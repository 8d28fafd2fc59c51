"""Read checkpoints without a controller or agents: keys from a backup, files from folders and buckets."""

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from cryptography import x509

from gridagent.common import identity, journal
from gridagent.node.checkpoint import manifest
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.stores import FILE, Bucket, Folder
from gridagent.node.checkpoint.tiers import chunk_defect
from gridagent.wire import Copy, Holder
from gridctl.assess.checkpoints import Marks, assemble, to_export
from gridctl.backup.contents import unpack
from gridctl.common import job_progress
from gridctl.common.job_folder import JobFolder
from gridctl.errors import Refused, UsageError
from gridctl.home import Home
from gridctl.model.records import parse
from gridctl.model.recovery.checkpoints import Catalog, Checkpoint, CheckpointRequest, ExportGrant
from gridctl.trust import shares
from gridctl.trust.escrow import Escrow, grant_export

_NEEDED = ("config/trust/ca.crt", "config/trust/crl.pem", "config/trust/escrow/", "state/journal/")
_BUCKET_S = 60.0


class OfflineSource:
    """Like `ControllerSource`, for the unpacked home of a backup. Raises `Refused` or `OSError`."""

    def __init__(self, home: Home, stores: Sequence[Folder | Bucket], given: Sequence[str] = ()) -> None:
        self.last_step = 0  #: see `to_export`
        self._given = given  #: people's shares
        self._home, self._stores = home, {str(store): store for store in stores}
        self._urls: dict[str, str] = {}  #: holder -> its store
        self._marks = Marks()
        for record in journal.read(home.journal, damaged=True):
            self._marks.take(parse(record.kind, record.data))

    def catalog(self, job: str) -> Catalog:
        """Return a job's checkpoints in the stores."""
        flaws: list[str] = []
        copies = [copy for place in self._stores for copy in self._copies(place, job, flaws)]
        return Catalog(assemble(copies, self._marks), flaws=flaws)

    def find(self, request: CheckpointRequest) -> Checkpoint:
        job = request.name.partition("@")[0]
        catalog = self.catalog(job)
        found, flaws = catalog.checkpoints, catalog.flaws
        if not any(checkpoint.matches_name(request.name) for checkpoint in found):
            there = ", ".join([c.id for c in found[-5:]] or flaws[:1]) or f"no folder {job}/ with manifests"
            text = f"no checkpoint {request.name} is in {', '.join(self._stores)}; found {there}"
            raise Refused("unknown-checkpoint", text)
        chosen = to_export(Catalog(found), request.name, force=request.force, last_step=self.last_step)
        escrow = Escrow(self._home.trust, chosen.tenant)
        if any(shard.order.escrow not in escrow.generations for shard in chosen.shards):
            raise Refused("no-key", f"the backup lacks the escrow key of {chosen.id}: use a newer backup")
        if escrow.split and any(escrow.why_locked(shard.order.escrow) for shard in chosen.shards):
            if not self._given:
                raise Refused("key-locked", f"the key is split: pass --share FILE for {escrow.split}")
            escrow.unlock(shares.combine(escrow.split, self._given))
        return chosen

    def grant(self, request: CheckpointRequest) -> ExportGrant:
        assert request.gate is not None
        return grant_export(self._home.trust, self.find(request), request.offer, self._urls, request.gate.who)

    def fetch(self, tier: str, holder: Holder, path: str) -> bytes:
        return self._stores[holder.url].get(path)

    def _copies(self, place: str, job: str, flaws: list[str]) -> Iterator[Copy]:
        store, trust = self._stores[place], self._home.trust
        ca = x509.load_pem_x509_certificate((trust / "ca.crt").read_bytes())
        lists, files = identity.read_lists((trust / "crl.pem").read_bytes(), ca), store.listed(job)
        for path in [path for path in files if path.endswith(".manifest") and FILE.fullmatch(path)]:
            try:
                content, sha256, signer = manifest.read(store.get(path), path, trust)
            except (CheckpointError, FileNotFoundError) as error:
                flaws.append(f"{place}/{path}: {error}")
                continue
            # Only the files' names tell whole chunks from a node's fragments.
            shard = content.shard
            for tier, holder in [("disk", place), *(("erasure", h.node) for h in shard.order.stripe)]:
                defects = [chunk_defect(shard, chunk, tier, holder, files) for chunk in content.chunks]
                if tier == "disk" or not all(defects):
                    self._urls[holder] = place
                    flaw = next((f"a chunk {defect}" for defect in defects if defect), "")
                    yield Copy(shard, sha256, tier, holder, flaw, lists.revokes(signer))


def stores_at(places: Sequence[str]) -> list[Folder | Bucket]:
    """Return the stores at these URLs, folders of jobs, or agents' homes. Raises `UsageError`, `OSError`."""
    found: list[Folder | Bucket] = []
    for place in places:
        if "://" in place:
            found.append(Bucket(place, _BUCKET_S))
        elif Path(place).is_dir():
            roots = (Path(place, name) for name in ("", "checkpoints", "fragments"))
            found += [Folder(root) for root in roots if root.is_dir()]
        else:
            raise UsageError(f"--from {place} is neither a folder nor the URL of an object store")
    return found


def of_ended_job(job: JobFolder, bucket: str, places: Sequence[str] = ()) -> OfflineSource:
    """Return the source of a launched job whose controller has ended. `places` are further ones to read."""
    own = (
        [f"{bucket}/checkpoints"]
        if bucket
        else [str(one) for one in (job.checkpoints, job.path / "copies") if one.is_dir()]
    )
    source = OfflineSource(Home.at(job.home), stores_at([*own, *places]))
    if (ending := job.last_ending()) and ending.status == 0:
        source.last_step = job_progress.read(job).steps_done or 0
    return source


@contextlib.contextmanager
def opened(
    backup: Path, passphrase: str, stores: Sequence[Folder | Bucket], given: Sequence[str] = ()
) -> Iterator[OfflineSource]:
    """Yield a source with the backup's escrow keys, which are in a private temporary folder meanwhile."""
    with tempfile.TemporaryDirectory() as folder:
        unpack(backup, passphrase, Home.at(folder), _NEEDED)
        yield OfflineSource(Home.at(folder), stores, given)
