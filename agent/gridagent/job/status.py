"""The exit statuses that have a meaning of their own. `ending.py` decides which one a job gets."""

import signal

#: Asks the scheduler to requeue the job (sysexits EX_TEMPFAIL).
EXIT_REQUEUE = 75
#: Of a released process or a stopped pod, where 0 would mean that the job has finished.
EXIT_LEFT = 76
#: Of a job that a person or a scheduler has stopped. Unlike 75, it makes no scheduler start the job again.
EXIT_STOPPED = 128 + signal.SIGTERM
#: Of a job that Ctrl-C has stopped.
EXIT_INTERRUPTED = 128 + signal.SIGINT
EXIT_KILLED = 128 + signal.SIGKILL


def shell_status(returncode: int) -> int:
    """Return the status as a shell reports it: 128 and the signal's number, for a negative one."""
    return 128 - returncode if returncode < 0 else returncode


def can_be_continued(status: int) -> bool:
    """Return whether a job that has ended with this status was stopped, and has not failed."""
    return status in (EXIT_REQUEUE, EXIT_STOPPED, EXIT_INTERRUPTED)
