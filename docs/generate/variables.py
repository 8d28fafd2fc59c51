"""Every environment variable. tests/unit/test_tidy.py compares the page with the code."""

# ruff: noqa: E501

from source import prose, table

from gridagent.common.home import DEFAULT_HOME
from gridagent.common.local.environment import _HOLD_S
from gridagent.runner import options as restart_options
from gridagent.runner import quorum_options

_PAGE = """\
# Environment variables

## For gridctl

| Variable | Default | Meaning |
|---|---|---|
| `GRIDCTL_HOME` | `gridctl` in `$XDG_CONFIG_HOME` and `$XDG_STATE_HOME` | One folder for all configuration and state, or the folder or bucket of `gridctl launch`. |
| `GRIDCTL_JOB_SECRET` | unset | Nodes that share no folder must all know it, and may then join late. A bucket requires it, and it encrypts the keys there. |
| `GRIDCTL_CONTEXT` | the context in use | The controller to talk to, as with `--context`. |
| `GRIDCTL_READ_ONLY` | off | `1` refuses all changes, as with `--read-only`. |
| `GRIDCTL_PAGER` | `$PAGER`, then `less` | Shows a table that is taller than the terminal. If empty, there is no pager. |
| `GRIDCTL_LOG_LEVEL` | `info` for the controller, `warning` for commands | `debug`, `info`, `warning` or `error`, in any case. `debug` adds the traceback of each error, with its causes. A controller keeps the level that it was started with. |
| `GRIDCTL_BIND` | the host of `--listen` | The address that the controller binds, where `--listen` names a load balancer or a Service. |
| `GRIDCTL_DEMO_STEP_S` | unset | The demo trains a tiny model, and each step also sleeps this long. |
| `GRIDCTL_DEMO_SAVE_STEPS` | 20 | The steps between the checkpoints of the demo's plain script. |

## For the agent

| Variable | Default | Meaning |
|---|---|---|
| `GRIDAGENT_HOME` | `{home}` | The agent's home, as with `--home`. Jobs and spares need it too. |
| `GRIDAGENT_LOG_LEVEL` | `warning` | `debug`, `info`, `warning` or `error`, in any case. On stderr, `info` logs each operation, and `debug` adds tracebacks. The agent's children inherit it. |
| `GRIDAGENT_DISCOVER` | on | `0` turns off the default telemetry sources, for several agents on one machine. |
| `GRIDAGENT_NODE_TEST` | on | `0` leaves the matrix product and the collectives out of this node's test. The site's check still runs. |
| `GRIDAGENT_HOST_ROOT` | unset | The host's files, in which an agent in a container looks for NVIDIA's driver. |

## For a job

Set these in the environment of every rank.

| Variable | Default | Meaning |
|---|---|---|
| `GRIDAGENT_HOLD_S` | {hold_s:g}, or three times the script's start-up if that is longer | How long stalled ranks wait for a recovery or a restore. Then they exit with 75, and the scheduler requeues the job. |
| `GRIDAGENT_RECOVERY` | on | `0` turns off recovery from a dead rank, and its cost in each step. Swaps still work. |
| `GRIDAGENT_LOGS` | on | `0` keeps no output for `gridctl logs`. Spares need it too. |
| `GRIDAGENT_LOG_LEVEL` | `warning` | On stderr, `info` logs each handover phase, process group and abort; `debug` adds each event of a handover, each vote of a quorum, and tracebacks. The script's own logging is unchanged. A spare takes the level of its rank. A wrong value is reported and ignored. |
| `GRIDAGENT_CUDA_INNER` | `nccl` | `gloo` sends CUDA tensors through gloo. |
| `GRIDAGENT_QUORUM_REJOIN` | off | `1` in a process that replaces a dead replica of a job without agents. |
| `GRIDAGENT_DAMAGE` | unset | For drills: corrupts the state that a handover sends, for example with `bit` or `nan`. The agent needs `--allow-damage`. |

These do the same as an option of [`gridagent exec`](commands.md#gridagent-exec) and `gridagent pod`:

{options}

## Set by gridctl and gridagent

A script may read these. Do not set them.

| Variable | Meaning |
|---|---|
| `GRIDAGENT_JOB` | The job's name. |
| `GRIDAGENT_JOB_ID` | Tells the job from earlier ones of its name. The ids of its runs in trackers are derived from it. |
| `GRIDAGENT_ATTEMPT` | The number of restarts so far. |
| `GRIDAGENT_SKIP_STEPS` | After a restart: the steps whose updates the job skips. |
| `GRIDAGENT_ROLE` | `spare` in a parked process. |
| `GRIDAGENT_SOCKET` | The agent's socket. |
| `GRIDAGENT_ADDR` | The node's address, on which listeners bind. |
| `GRIDAGENT_ADDRESSES` | Its further `addresses`, separated by commas. |
| `GRIDAGENT_HANDOVERS` | The folder for the coordinator's records. |
| `GRIDAGENT_LAUNCHER` | The launcher under which a supervisor stands in for the rank. |
| `GRIDAGENT_SUPERVISOR` | How to reach that supervisor. |
| `GRIDAGENT_SLOT` | The job's name, in a process that a Slurm task, a pod or a runner holds for it. |
| `GRIDAGENT_POOL` | `1` in a process that holds a GPU for the site's pool. |
| `GRIDAGENT_LENT_BY` | In a spare on such a GPU: that process's session. |
| `GRIDAGENT_LENT_TO` | In the same spare: the only job that may use it. |
| `GRIDAGENT_PARKED_IN` | In a spare that has a rank: the Slurm job that it runs in, while `SLURM_JOB_ID` is the rank's. |
| `GRIDAGENT_BORROWED` | The order to a runner that was started on a borrowed spare. |
| `GRIDAGENT_REHEARSAL` | The folder of a rehearsal, in its processes. |
| `GRIDAGENT_OUTPUT_SOCKET` | Where a process finds the recorder of its output. |
| `GRIDAGENT_IN_POD` | Marks the processes below `gridagent pod`. |
| `GRIDAGENT_RUNNER_SOCKET` | Where a process reports to the runner that restarts it. |
| `GRIDAGENT_HOOK` | The settings of the hook that runs in each Python below a rank's command. |
| `GRIDAGENT_TASK` | By which a task or the agent knows a process that it has started through a wrapper. |
| `GRIDAGENT_LAUNCHED` | Tells a runner that `gridctl launch` has started it, and will requeue the job. |
| `GRIDAGENT_LAUNCHER_TELLS_FAULTS` | `1` if `gridctl launch` prints each fault, so that the ranks need not. |
| `GRIDAGENT_FIRST_BATCH` | After a restart: the batch size and accumulation with which a job of `--nnodes MIN:MAX` began. |
| `GRIDAGENT_RANKS_PER_NODE` | How many ranks make one node of `--nnodes`, as of the job's start. |
| `GRIDAGENT_LEVEL` | The highest [level](../train/levels.md) that a rank may have; once it has chosen, its level. |
| `GRIDAGENT_LEVEL_WHY` | Why that is not `live`. |
| `GRIDAGENT_LOWERED` | The failure after which the job runs at that level. |
| `GRIDAGENT_FRAMEWORK` | The framework that the script's imports suggest, for the self-test. |
| `GRIDAGENT_GUARD` | Where a command such as `rm` asks a guarded process which files must stay. |
| `GRIDAGENT_TRIAL` | `1` in the processes of the self-test. |
| `GRIDAGENT_START_FOLDER` | Where the ranks of one start agree on their level. |
| `GRIDAGENT_SAVES_FOLDER` | Where Trainer or Lightning saves for gridctl. |
| `GRIDAGENT_SAVE_EVERY` | The policy's interval between those saves. |
| `GRIDAGENT_SAVE_SPACE` | How many bytes those saves may take. |
| `GRIDAGENT_FRAMEWORK_SAVES` | With `1`, the rank has no adapter, and its framework saves in its own format. |
| `GRIDAGENT_ACCEPTS_CHANGES` | With `1`, the job was launched with `--continue`. |
| `GRIDAGENT_WATCHES_LOOP` | With `1`, gridctl saves the script's [plain loop](../train/plain-loop.md). |
| `GRIDAGENT_SAVES_ARE_LOCAL` | `1` if each node has such a folder of its own. |
| `GRIDAGENT_SAVES_ARE_CARRIED` | `1` if a bucket carries that folder to the job's next machine. |
| `GRIDAGENT_ROUTES` | Where a runner sends its rank's output: `--tee`, `--redirects` and `--log-dir`. |
| `GRIDAGENT_USES_ALL_RESTARTS` | `1` if the user has given `--max-restarts`. |
| `GRIDAGENT_REPLACES` | The killed runner in whose place `gridctl launch` starts this one. |
| `GRIDAGENT_STATE_PIPE` | Where a runner reports to `gridctl launch`. |
| `GRIDAGENT_LIFELINE` | The pipe whose closing stops a job's own agent or controller. |
| `GRIDCTL_DEMO` | Marks the processes of `gridctl demo`, and names its temporary folder. |
"""

_SWITCHES = {
    "--framework": ("GRIDAGENT_AUTO", "1", "support an unchanged Trainer, Lightning or torchtitan script"),
    "--resume": ("GRIDAGENT_RESUME", "1", "wait for `gridctl checkpoint restore`"),
    "--auto-resume": ("GRIDAGENT_AUTO_RESUME", "1", "take checkpoints, and restore the newest at each start"),
    "--tenant": ("GRIDAGENT_TENANT", "NAME", "whose key encrypts the state, until the site defines tenants"),
}


def page() -> str:
    options = _SWITCHES | restart_options._OPTIONS | quorum_options._OPTIONS
    rows = (
        (f"`{name}`", value.replace("|", " or "), f"`{option}`", prose(text))
        for option, (name, value, text) in options.items()
    )
    return _PAGE.format(
        home=DEFAULT_HOME, hold_s=_HOLD_S, options=table("Variable | Value | Option | Meaning", rows)
    )
