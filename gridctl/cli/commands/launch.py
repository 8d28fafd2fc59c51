"""`gridctl launch`: run a training job under protection, in place of torchrun."""

import os
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from gridctl.common.job_folder import DEFAULT_FOLDER
from gridctl.errors import UsageError

#: torchrun's flags that mean nothing here: those without an effect on the job, and those about its output.
_MEANINGLESS = ("--monitor-interval", "--start-method", "--event-log-handler", "--shutdown-timeout")
_IGNORED = (
    *("--log-dir", "--redirects", "-r", "--tee", "-t", "--local-ranks-filter", "--logs-specs"),
    *("--duplicate-stdout-filters", "--duplicate-stderr-filters", "--numa-binding", "--signals-to-handle"),
)


class OwnParsing(TyperCommand):
    """Reads the line as torchrun does: flags may have underscores, and end at the script."""

    def parse_args(self, context: Any, args: list[str]) -> list[str]:
        takes_value = {name for one in self.params if not getattr(one, "is_flag", True) for name in one.opts}
        context.meta["launch_words"] = list(args)
        ignored = context.meta["ignored"] = []
        words, rest = [], list(args)
        while rest and rest[0].startswith("-") and rest[0] != "--":
            name, equals, value = rest.pop(0).partition("=")
            name = name.replace("_", "-")
            has_value = name in takes_value or name in (*_MEANINGLESS, *_IGNORED)
            option = [name + equals + value, *([rest.pop(0)] if has_value and rest and not equals else [])]
            if name in _IGNORED:
                ignored.append(name)
            elif name not in _MEANINGLESS:
                words += option
        return super().parse_args(context, [*words, *(rest if rest[:1] == ["--"] else ["--", *rest])])


def _torchrun(name: str, text: str, metavar: str | None = None, **more: Any) -> Any:
    """Return one of torchrun's options, which its variable can set too."""
    variable = "PET_" + name.removeprefix("--").replace("-", "_").upper()
    return typer.Option(name, help=text, metavar=metavar, envvar=variable, show_envvar=False, **more)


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
        Path,
        typer.Option(metavar="DIR", help="Keep keys, history and checkpoints here. All nodes must share it."),
    ] = Path(DEFAULT_FOLDER),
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
        int, _torchrun("--max-restarts", "Restart all ranks at most this often.", "N", min=0, max=10**6)
    ] = 100,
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
        _torchrun("--rdzv-endpoint", "Use the network of this host. Nodes meet in the folder.", "HOST:PORT"),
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

    Exits with the training's status; with 75 if the job was stopped and can be continued.
    """
    from gridctl.launch import batch_script, jobs, main, request, script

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
    if continues and (fresh or job):
        raise UsageError("--continue names the job to continue: omit --fresh and --job")
    restarts = {
        "--max-restarts": str(max_restarts),
        "--keep-warm": {True: "yes", False: "no", None: "auto"}[keep_warm],
        "--hang-timeout": hang_timeout,
        "--checkpoint-signal": checkpoint_signal,
        "--checkpoint-dir": checkpoint_dir,
        "--resume-args": resume_args,
        "--test-nodes": "yes" if test_nodes or node_check else "",
    }
    options = main.Options(
        command=script.rank_command(command or [], is_module=module, no_python=no_python),
        folder=folder,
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
        ignored=tuple(context.meta["ignored"]),
    )
    main.check(options)
    if nodes := request.nodes_to_start(rendezvous, os.environ):
        arguments = ["launch", *context.meta["launch_words"]]
        raise typer.Exit(batch_script.run_on_all_nodes(nodes, arguments, folder.expanduser().absolute()))
    raise typer.Exit(main.run(options))
