"""Keep a process that repeats a start-up or some steps from harming the job's files."""
