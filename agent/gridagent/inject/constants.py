"""The levels of protection, and the variables and signals by which a runner steers its ranks."""

#: The script runs as Python starts it, and is only observed.
RESTART = "restart"
#: The job also takes checkpoints for gridctl, on torch's own process groups.
CHECKPOINT = "checkpoint"
#: The job also has gridagent's process groups, snapshots and spares.
LIVE = "live"
#: Lowest first.
LEVELS = (RESTART, CHECKPOINT, LIVE)

#: What takes a job's steps.
SESSION, TRAINER, LIGHTNING, LOOP = "Session", "Trainer", "Lightning", "loop"

#: The highest level that a process may have. The hook lowers it before it loads anything, if it must.
LEVEL = "GRIDAGENT_LEVEL"
#: Why that is not `LIVE`.
LEVEL_WHY = "GRIDAGENT_LEVEL_WHY"
#: A `wire.levels.Lowering` as JSON, once the job has failed at a higher level.
LOWERED = "GRIDAGENT_LOWERED"
#: The framework that the script's imports suggest, for the self-test.
FRAMEWORK = "GRIDAGENT_FRAMEWORK"
#: The folder of the job's present start, in which its ranks agree on their level.
START_FOLDER = "GRIDAGENT_START_FOLDER"
#: The folder for the checkpoints that a framework writes for gridctl.
SAVES_FOLDER = "GRIDAGENT_SAVES_FOLDER"
#: The policy's interval between those: a number of steps, seconds with an "s", or "off".
SAVE_EVERY = "GRIDAGENT_SAVE_EVERY"
#: How many bytes those may take together; 0: any.
SAVE_SPACE = "GRIDAGENT_SAVE_SPACE"
#: With "1", the process has no adapter, and Trainer or Lightning saves for gridctl in its own format.
FRAMEWORK_SAVES = "GRIDAGENT_FRAMEWORK_SAVES"
#: With "1", the user has accepted with `--continue` that the job may go on differently.
ACCEPTS_CHANGES = "GRIDAGENT_ACCEPTS_CHANGES"
#: With "1", a plain loop gets a session: see `gridagent.train.watcher`.
WATCHES_LOOP = "GRIDAGENT_WATCHES_LOOP"
#: Tells the job from all others, also of the same name. Its runs in trackers are derived from it.
JOB_ID = "GRIDAGENT_JOB_ID"
VARIABLES = (
    *(LEVEL, LEVEL_WHY, LOWERED, FRAMEWORK, START_FOLDER, JOB_ID),
    *(SAVES_FOLDER, SAVE_EVERY, SAVE_SPACE, FRAMEWORK_SAVES, ACCEPTS_CHANGES, WATCHES_LOOP),
)
#: With "1", the process waits for one of gridctl's checkpoints.
RESUME = "GRIDAGENT_RESUME"
#: With "1", each node has a `SAVES_FOLDER` of its own, so no rank could load what another has saved there.
SAVES_ARE_LOCAL = "GRIDAGENT_SAVES_ARE_LOCAL"
#: If set, the launcher carries such saves to the job's next machine.
SAVES_ARE_CARRIED = "GRIDAGENT_SAVES_ARE_CARRIED"
#: The user has given --max-restarts, and so has asked for restarts as torchrun makes them.
USES_ALL_RESTARTS = "GRIDAGENT_USES_ALL_RESTARTS"
#: The value of `--resume-args`.
RESUME_ARGS = "GRIDAGENT_RESUME_ARGS"

#: With this a runner asks its rank to save before a planned restart. It is SIGRTMAX-4.
SAVE_SIGNAL = 60
#: With this a runner sends a SIGTERM that is not to be held back, since the job has failed. It is SIGRTMAX-5.
END_SIGNAL = 59
