"""Recover jobs by the ladder, and look after the jobs that run under runners.

The *ladder* orders the ways to recover a job, its *rungs*, from best to worst (`model/recovery/ladder.py`).
`manager.py` watches all jobs, `job_recovery.py` recovers one of them, and `rungs.py` plans each rung.
"""
