"""`gridctl checkpoint`: list, verify, restore, export and prune checkpoints."""

import contextlib
import enum
import time
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from gridagent.wire import COMMON_TIERS
from gridctl.actions import checkpoints
from gridctl.cli.commands import checkpoint_schedule
from gridctl.cli.commands.backup import PassphraseFile, read_passphrase
from gridctl.cli.commands.keys import read_share
from gridctl.cli.commands.recover import Job
from gridctl.cli.context import Console, PreviewOnly, Reason, Yes
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, Page, age, listing, local_time, present, to_full_builtins, where_option
from gridctl.cli.runner import Change, changes
from gridctl.client import launched, routes
from gridctl.common import job_progress
from gridctl.common.job_folder import JobFolder
from gridctl.common.sealing import SECRET
from gridctl.errors import Refused, UsageError
from gridctl.home import Home
from gridctl.model.display.units import size
from gridctl.model.fleet import join_names
from gridctl.model.recovery.checkpoints import (
    Checkpoint,
    CheckpointRequest,
    Exported,
    Trial,
)

app = typer.Typer(
    no_args_is_help=True,
    help="Take, verify and restore encrypted checkpoints.\n\nThey restart a job of which no rank survives.",
)
for _name in ("start", "stop", "now", "advise"):
    app.command(_name)(getattr(checkpoint_schedule, _name))

Name = Annotated[
    str, typer.Argument(metavar="CHECKPOINT", help="Specify JOB (its newest), JOB@STEP, or an ID.")
]


CHECKPOINTS = (
    *attribute_columns("id", "state"),
    Column("taken_unix_s", lambda c: c.t_unix_s, age),
    Column("ranks", lambda c: c.world_size),
    Column("bytes", lambda c: sum(c.bytes.values()), size),
    Column("tiers", lambda c: c.tiers),
    Column("remarks", checkpoints.remarks, wraps=True),
)
COPIES = (
    Column("rank", lambda c: c.shard.rank),
    Column("signed_by", lambda c: c.shard.node + (" (revoked)" if c.revoked else "")),
    Column("key", lambda c: c.shard.key_id),
    Column("tier", lambda c: c.tier),
    Column("holder", lambda c: "" if c.tier in COMMON_TIERS else c.holder),
    Column("flaw", lambda c: c.flaw, wraps=True),
)
TRIALS = (
    *attribute_columns("checkpoint", "outcome", "probe_loss"),
    Column("why", lambda t: "; ".join(filter(None, (t.why, *t.notes))), wraps=True),
)
REMOVALS = (
    *attribute_columns("checkpoint", "tier"),
    Column("holders", lambda r: r.holders, join_names),
)
DIFFERENCES = (
    *attribute_columns("name", "category"),
    Column("bytes", lambda d: d.bytes, size),
    Column("change", lambda d: d.change),
)
EXPORTED = (
    *attribute_columns("checkpoint", "format", "folder"),
    Column("bytes", lambda e: e.bytes, size),
)


class ExportFormat(enum.StrEnum):
    """What `export` writes."""

    dcp = "dcp"
    safetensors = "safetensors"


def _framework_save(job: JobFolder | None) -> str:
    """Return why a job's last weights are in no checkpoint of gridctl's; "" if that is not known."""
    if job is None:
        return ""
    progress = job_progress.read(job)
    if not (saves := list(job.saves.glob("*/checkpoint-*"))):
        if progress.diverged:
            return f"{job.name} has diverged, so its last weights are not finite, and were not stored"
        if progress.level and not progress.is_of_session:
            level = progress.level
            return f"{job.name} ran at the level {level}, so its weights are in the script's own output"
        return ""
    newest = max(saves, key=lambda path: path.stat().st_mtime)
    return f"{job.name} is saved in its framework's own format, which needs no export: copy {newest}"


def _later_steps(job: JobFolder | None, step: int) -> str:
    """Return a warning if the job has trained beyond a checkpoint's step; else ""."""
    if job is None or ((progress := job_progress.read(job)).steps_done or 0) <= step:
        return ""
    head = f"these are NOT the last weights of {job.name}, which has trained on after step {step}"
    if progress.diverged:
        return f"{head}, and has diverged"
    return f"{head}. Later ones are in the script's own output, if it saves any"


def _ended_job(home: Home) -> JobFolder | None:
    """Return the home's launched job if no controller of it is within reach, so that its files are read."""
    if home.job and not launched.has_keys(home.job):
        raise UsageError(f"the checkpoints of {home.job.name} are encrypted: set {SECRET} as at its start")
    return None if home.context else home.job


def _as_listed(checkpoint: Checkpoint, bucket: str) -> Checkpoint:
    """Whatever is read without a controller looks like a node's disk."""
    tiers = ["object" if bucket else "shared"] if checkpoint.tiers else []
    return replace(checkpoint, tiers=tiers, needs=[], copies=[])


@app.command("list")
def list_checkpoints(
    context: typer.Context,
    job: Annotated[str, typer.Argument(help="List only this job's checkpoints.")] = "",
    where: Annotated[str, where_option(CHECKPOINTS)] = "",
    output: Output = Format.table,
) -> None:
    """List checkpoints on the nodes, in shared folders and in object stores.

    Reads the manifests; chunks are only listed, not read.
    """
    empty = "no checkpoints: `gridctl checkpoint start JOB` schedules them"
    if own := _ended_job(Console.of(context).home):
        from gridctl.backup import offline

        bucket = launched.bucket_of(own)
        found = offline.of_ended_job(own, bucket).catalog(job or own.name)
        found = replace(found, checkpoints=[_as_listed(one, bucket) for one in found.checkpoints])
        empty = _framework_save(own) or f"{own.name} has no checkpoint in gridctl's format"
    else:
        found = Console.of(context).controller.request(routes.CHECKPOINTS, CheckpointRequest(name=job))
    if job and not own:
        empty += f". Only the exact name {job!r} was looked up; `gridctl checkpoint list` lists all"
    present(listing(found.checkpoints, CHECKPOINTS, empty, where), output)
    for text in (*found.flaws, *(f"the list may be incomplete: {why}" for why in found.blind)):
        print_notice(text)


@app.command()
def show(context: typer.Context, name: Name, output: Output = Format.table) -> None:
    """Show a checkpoint's origin, parts and copies."""
    checkpoint = Console.of(context).controller.request(routes.CHECKPOINT, CheckpointRequest(name=name))
    first = checkpoint.shards[0]
    facts: list[tuple[str, object]] = [
        *(
            ("checkpoint", checkpoint.id),
            ("state", checkpoint.state),
            ("remarks", checkpoints.remarks(checkpoint)),
            ("taken", local_time(checkpoint.t_unix_s)),
        ),
        *(("parent", checkpoint.parent), ("last loss", first.loss), ("sha256", checkpoint.sha256)),
        ("tenant", f"{checkpoint.tenant}, escrow key {first.order.escrow[:16]}"),
        *(
            (part, f"{size(n)}, of which {size(checkpoint.written_bytes[part])} new")
            for part, n in checkpoint.bytes.items()
        ),
        *((fact, first.facts.get(fact)) for fact in ("script", "torch", "gpu")),
    ]
    present(
        Page(data=to_full_builtins(checkpoint), columns=COPIES, items=checkpoint.copies, facts=facts), output
    )


@app.command()
def diff(
    context: typer.Context,
    old: Name,
    new: Name,
    where: Annotated[str, where_option(DIFFERENCES)] = "",
    output: Output = Format.table,
) -> None:
    """Compare the tensors, values and metadata of two checkpoints.

    Only digests are compared, so no key is released.
    """
    found = checkpoints.DIFF.call(Console.of(context).controller, old, None, other=new)
    present(listing(found, DIFFERENCES, "", where), output)


@app.command()
@changes("release keys", confirmed=False)
def verify(
    change: Change,
    name: Name,
    on: Annotated[
        str, typer.Option(metavar="NODE", help="Run the sandbox on this node (default: an idle node).")
    ] = "",
) -> None:
    """Verify a checkpoint by training one step from it.

    Reads every copy, then runs the job's script for one step in a scratch process.
    """
    _report_trials(change, change.run(checkpoints.VERIFY, name, on=on), "verified")


@app.command()
@changes("make changes to {}", dry_run=PreviewOnly)
def restore(
    change: Change,
    name: Name,
    into: Annotated[
        str, typer.Option(metavar="JOB", help="Restore into this waiting job, if its name differs.")
    ] = "",
    force: Annotated[
        bool, typer.Option("--force", help="Restore despite suspect statistics or a revoked signer.")
    ] = False,
) -> None:
    """Resume a job from a checkpoint.

    The job must have been started with `gridagent exec --resume`. Its ranks load the checkpoint, compare
    digests and run a trial step before they train. With JOB alone, an older checkpoint is used if the
    newest is unusable.
    """
    planned = listing(checkpoints.RESTORE.call(change.client, name, None, into=into, force=force), TRIALS, "")
    if change.dry_run:
        change.show(planned)
        return
    gate = change.confirm(checkpoints.RESTORE.confirms(name, {"into": into}), planned)
    _report_trials(change, change.run(checkpoints.RESTORE, name, gate, into=into, force=force), "restored")


@app.command()
@changes("make changes to {}", dry_run=PreviewOnly)
def export(
    change: Change,
    name: Name,
    folder: Annotated[Path, typer.Argument(help="Create this folder, on this machine.")],
    form: Annotated[
        ExportFormat, typer.Option("--format", help="Write all state (dcp), or only the model.")
    ] = ExportFormat.dcp,
    module: Annotated[
        str,
        typer.Option(metavar="NAME", help="Write this registered module as safetensors (default: model)."),
    ] = "",
    backup: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Work offline, with the keys in this backup.")
    ] = None,
    places: Annotated[
        list[str] | None,
        typer.Option(
            "--from", metavar="PLACE", help="With --backup, or an ended job: read this too; repeatable."
        ),
    ] = None,
    passphrase_file: PassphraseFile = "",
    share: Annotated[
        list[str] | None,
        typer.Option(metavar="FILE", help="With --backup: read a share of a split key (- asks); repeatable."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Export despite a rejection or a revoked signer.")
    ] = False,
) -> None:
    """Write a checkpoint, unencrypted, in a format that needs no gridctl.

    The result is a torch.distributed.checkpoint folder, or the model as safetensors: for a model of
    transformers with its config.json, and for one of PEFT as an adapter. A job that has finished gives the
    weights that it has ended with. If those were not stored, name an earlier step.
    """
    from gridctl.backup import export as exporting
    from gridctl.backup import offline

    ended = None if backup else _ended_job(change.console.home)
    if (bool(backup) != bool(places) and not ended) or ((passphrase_file or share) and not backup):
        raise UsageError("an offline export needs both --backup FILE and --from FOLDER or URL")
    if module and form is ExportFormat.dcp:
        raise UsageError("--module needs --format safetensors: a DCP folder has all modules")
    request, folder = CheckpointRequest(name=name, force=force), folder.absolute()
    try:
        exporting.check_possible(folder, form)
    except UsageError as error:
        if hint := _framework_save(ended):  # then nothing is worth installing
            error.add_note(hint)
        raise
    with contextlib.ExitStack() as cleanup:
        source: offline.OfflineSource | exporting.ControllerSource
        if backup and places:
            stores, given = offline.stores_at(places), [read_share(path) for path in share or ()]
            source = cleanup.enter_context(
                offline.opened(backup, read_passphrase(passphrase_file), stores, given)
            )
        elif ended:
            source = offline.of_ended_job(ended, launched.bucket_of(ended), places or ())
        else:
            source = exporting.ControllerSource(change.client)
        try:
            found = source.find(request)
        except Refused as refused:
            if hint := _framework_save(change.console.home.job):
                refused.add_note(hint)
            raise
        page = listing([replace(found, copies=[], needs=[])], CHECKPOINTS, "")
        if change.dry_run:
            return change.show(page)
        print_notice(f"{folder} will hold {found.id} unencrypted" + (f"; {found.why}" if found.why else ""))
        if warning := _later_steps(ended, found.step):
            print_notice(warning)
        gate = change.confirm(found.job, page)
        request = replace(request, name=found.id, other=f"{form} in {folder}", gate=gate)
        wanted = Exported(
            checkpoint=found.id,
            sha256=found.sha256,
            format=form.value,
            folder=str(folder),
            reason=gate.reason,
            t_unix_s=time.time(),
            backup=str(backup or ""),
            notes=[warning] if warning else [],
        )
        done = exporting.export(
            wanted, lambda offer: source.grant(replace(request, offer=offer)), source.fetch, module
        )
    for text in (*done.hints, *done.notes[len(wanted.notes) :]):
        print_notice(text)
    return change.show(Page(data=to_full_builtins(done), columns=EXPORTED, items=[done], vertical=True))


@app.command()
@changes("make changes to {}")
def pin(
    change: Change,
    name: Name,
    yes: Yes = False,
    reason: Reason = "",
    remove: Annotated[bool, typer.Option("--remove", help="Remove the pin.")] = False,
) -> None:
    """Protect a checkpoint from removal, except in memory."""
    checkpoint = change.client.request(routes.CHECKPOINT, CheckpointRequest(name=name))
    gate = change.confirm(checkpoint.job, listing([checkpoint], CHECKPOINTS, ""))
    found = change.run(checkpoints.UNPIN if remove else checkpoints.PIN, checkpoint.id, gate)
    change.show(listing([found], CHECKPOINTS, ""))


@app.command()
@changes("make changes to {}", dry_run=PreviewOnly)
def gc(
    change: Change,
    job: Job,
    keep: Annotated[
        int | None, typer.Option(min=1, help="Keep this many per tier (default: as scheduled).")
    ] = None,
) -> None:
    """Remove old checkpoints.

    Always keeps pinned checkpoints, the newest verified one, and the last one before a suspect step.
    """
    found = checkpoints.PRUNE.call(change.client, job, None, keep=keep or 0)
    if found and not change.dry_run:
        gate = change.confirm(job, listing(found, REMOVALS, ""))
        found = change.run(checkpoints.PRUNE, job, gate, keep=keep or 0)
    change.show(listing(found, REMOVALS, "nothing to remove"))


def _report_trials(change: Change, trials: list[Trial], expected: str) -> None:
    change.show(listing(trials, TRIALS, ""))
    if trials[-1].outcome != expected:
        raise typer.Exit(Exit.NOT_VERIFIED)
