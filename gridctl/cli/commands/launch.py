"""`gridctl launch`: run a training job under protection, in place of torchrun."""

import os
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from gridctl.common.folder_log import is_url
from gridctl.common.job_folder import default_folder
from gridctl.errors import UsageError

_RESTARTS_MAX = 100


class OwnParsing(TyperCommand):
    """Reads the line as torchrun does, and leaves it in `context.meta["line"]`."""

    def parse_args(self, context: Any, args: list[str]) -> list[str]:
        from gridctl.launch import torchrun_line

        line = torchrun_line.read(args, self._own_options(), os.environ)
        context.meta["launch_words"] = list(args)
        context.meta["line"] = line
        context.meta["extras"] = line.extras
        return super().parse_args(context, [*line.options, "--", *line.command])

    def invoke(self, context: Any) -> Any:
        """Put what another launcher would start in place of its line. That runs it, so parsing must not."""
        from gridctl.launch import other_launchers, torchrun_line

        line = context.meta["line"]
        has_ranks = any(word.startswith("--nproc-per-node") for word in line.options)
        if start := other_launchers.what_it_starts(line.command, os.environ, has_ranks=has_ranks):
            os.environ.update(start.environ)
            theirs = torchrun_line.read(start.options, self._own_options(), {})
            context.meta["settings"] = start.settings
            context.meta["extras"] = theirs.extras | line.extras
            context.params.clear()
            super().parse_args(context, [*theirs.options, *line.options, "--", *start.command])
        return super().invoke(context)

    def _own_options(self) -> dict[str, bool]:
        """Return whether each option takes a value."""
        return {name: not getattr(one, "is_flag", True) for one in self.params for name in one.opts}


def _torchrun(name: str, text: str, metavar: str | None = None, **more: Any) -> Any:
    """Return one of torchrun's options."""
    return typer.Option(name, help=text, metavar=metavar, **more)


def launch(
    context: typer.Context,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="-- python SCRIPT ARGS", help="What each rank runs.")
    ] = None,
    nproc_per_node: Annotated[
        str, _torchrun("--nproc-per-node", "Start this many ranks on each node; or gpu, or auto.", "N")
    ] = "1",
    nnodes: Annotated[
        str,
        typer.Option(
            metavar="N",
            help="Train on this many nodes. With MIN:MAX or MIN:MAX:STEP, go on smaller when a node is lost,"
            " and grow back. Default: srun's but the spares, or 1.",
        ),
    ] = "",
    any_size: Annotated[
        bool, typer.Option("--any-size", help="Also choose sizes of the range that change the global batch.")
    ] = False,
    spares: Annotated[
        int, typer.Option(min=0, max=10_000, metavar="N", help="Keep this many further nodes waiting.")
    ] = 0,
    notify: Annotated[
        str,
        typer.Option(
            metavar="ADDRESS",
            help="Page this mail address or webhook URL when the job needs you. Also env:NAME, file:PATH.",
        ),
    ] = "",
    folder: Annotated[
        str,
        typer.Option(
            metavar="DIR",
            help="Keep keys, history and checkpoints here, or in s3://BUCKET/PREFIX. Default: .gridctl.",
        ),
    ] = "",
    job: Annotated[str, typer.Option(metavar="NAME", help="Name the job. Default: after the script.")] = "",
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Begin a new job, though one with the same command is unfinished.")
    ] = False,
    continues: Annotated[
        str,
        typer.Option("--continue", metavar="JOB", help="Continue this job, though the command has changed."),
    ] = "",
    protect: Annotated[
        str,
        typer.Option(
            metavar="LEVEL",
            help="Use at most the level restart, checkpoint or live. Default: auto, the best that works.",
        ),
    ] = "",
    framework: Annotated[
        bool | None,
        typer.Option(
            "--framework/--no-framework",
            help="Load the adapter for Trainer, Lightning or torchtitan. Default: if the script imports one.",
            show_default=False,
        ),
    ] = None,
    max_restarts: Annotated[
        int | None,
        _torchrun(
            "--max-restarts",
            "Restart all ranks this often, whatever has failed. Default: up to 100 times, unless the script"
            " is at fault.",
            "N",
            min=0,
            max=10**6,
        ),
    ] = None,
    hang_timeout: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="Restart the job after so long a silence. Default: its collective timeout."
        ),
    ] = "",
    checkpoint_signal: Annotated[
        str, typer.Option(metavar="SIGNAL", help="Make the script save with this, before a planned restart.")
    ] = "",
    resume_args: Annotated[
        str,
        typer.Option(
            metavar="WORDS",
            help="Add these to each later start of the script. {checkpoint} is its newest complete one.",
        ),
    ] = "",
    checkpoint_dir: Annotated[
        str,
        typer.Option(metavar="DIR", help="Look for the script's own checkpoints here. Default: found out."),
    ] = "",
    keep_warm: Annotated[
        bool | None,
        typer.Option(
            "--keep-warm/--no-keep-warm",
            help="Recover sooner, with a second Python for each rank. Default: if memory is plentiful.",
            show_default=False,
        ),
    ] = None,
    test_nodes: Annotated[
        bool, typer.Option("--test-nodes", help="Test the nodes first, and start on those that pass.")
    ] = False,
    node_check: Annotated[
        str,
        typer.Option(metavar="COMMAND", help="Like --test-nodes, and run this shell command in each test."),
    ] = "",
    node_rank: Annotated[
        int | None,
        _torchrun("--node-rank", "This node's number. Default: from Slurm or the pod, else any.", "N", min=0),
    ] = None,
    master_addr: Annotated[
        str, _torchrun("--master-addr", "The address of node 0. Default: found out.", "HOST")
    ] = "",
    master_port: Annotated[
        int, _torchrun("--master-port", "Its port, if that is free. Default: any.", "PORT", min=0, max=65535)
    ] = 0,
    local_addr: Annotated[
        str, _torchrun("--local-addr", "The address at which the others reach this node.", "HOST")
    ] = "",
    rdzv_id: Annotated[str, _torchrun("--rdzv-id", "Tell apart two jobs that start at once.", "ID")] = "",
    rdzv_endpoint: Annotated[
        str,
        _torchrun(
            "--rdzv-endpoint", "Meet there, unless the nodes find each other in the folder.", "HOST:PORT"
        ),
    ] = "",
    rdzv_backend: Annotated[
        str, _torchrun("--rdzv-backend", "With any but static, ignore --node-rank.", "NAME")
    ] = "",
    rdzv_conf: Annotated[
        str, _torchrun("--rdzv-conf", "join_timeout=SECONDS waits so long for the other nodes.", "KEY=VALUE")
    ] = "",
    standalone: Annotated[bool, _torchrun("--standalone", "Run on this node alone.")] = False,
    role: Annotated[str, _torchrun("--role", "Set ROLE_NAME.", "NAME", hidden=True)] = "default",
    module: Annotated[
        bool, typer.Option("--module", "-m", help="Run a module, as `python -m` does.")
    ] = False,
    no_python: Annotated[bool, _torchrun("--no-python", "Run the command as it is.", hidden=True)] = False,
) -> None:
    """Run a training job under protection, in place of torchrun.

    Run it once on each node, as with srun. It needs no set-up: the job gets a controller and agents of its
    own, unless the site has a fleet. Crashes, hangs and lost nodes are recovered unattended. The same line
    continues a job that was stopped, and other commands find the job when you run them in its folder.

    torchrun's other options work too, such as --tee, --log-dir and --shutdown-timeout, as do PET_ variables.
    After --, you may also give the whole line of torchrun, accelerate, deepspeed, axolotl or swift.

    Exits with the training's status. A job that can be continued exits with 130 after Ctrl-C, with 143 after
    `gridctl jobs stop`, and otherwise with 75.
    """
    from gridctl.launch import batch_script, jobs, main, request, script, torchrun_line

    rendezvous = request.Rendezvous(
        nnodes=nnodes,
        node_rank=node_rank,
        spares=spares,
        any_size=any_size,
        standalone=standalone,
        master_addr=master_addr,
        master_port=master_port,
        rdzv_backend=rdzv_backend,
        rdzv_endpoint=rdzv_endpoint,
        rdzv_id=rdzv_id,
        rdzv_conf=rdzv_conf,
    )
    bucket = folder if is_url(folder) else ""
    top = Path(folder) if folder and not bucket else default_folder()
    if continues and (fresh or job):
        raise UsageError("--continue names the job to continue: omit --fresh and --job")
    restarts = {
        "--max-restarts": str(_RESTARTS_MAX if max_restarts is None else max_restarts),
        "--keep-warm": {True: "yes", False: "no", None: "auto"}[keep_warm],
        "--hang-timeout": hang_timeout,
        "--checkpoint-signal": checkpoint_signal,
        "--checkpoint-dir": checkpoint_dir,
        "--resume-args": resume_args,
        "--test-nodes": "yes" if test_nodes or node_check else "",
    }
    extras = torchrun_line.extras_of(context.meta["extras"], os.environ)
    options = main.Options(
        command=script.rank_command(
            command or [], is_module=module, no_python=no_python, runs_path=extras.runs_path
        ),
        folder=top,
        bucket=bucket,
        rendezvous=rendezvous,
        wish=jobs.Wish(job, continues, fresh),
        nproc_per_node=nproc_per_node,
        local_addr=local_addr,
        role=role,
        notify=notify,
        node_check=node_check,
        framework=framework,
        protect=protect.strip().lower(),
        restarts={option: value for option, value in restarts.items() if value},
        extras=extras,
        given=context.meta["line"],
        launchers_settings=context.meta.get("settings", {}),
        uses_all_restarts=max_restarts is not None,
    )
    main.check(options)
    if nodes := request.nodes_to_start(rendezvous, os.environ):
        arguments = ["launch", *context.meta["launch_words"]]
        raise typer.Exit(batch_script.run_on_all_nodes(nodes, arguments, top.expanduser().absolute()))
    raise typer.Exit(main.run(options))
