"""Plan -> confirmation -> steps -> rollback. Everything here is pure: values and a `now` in, values out.

`engine.machine` decides a run's next step, `engine.progress` folds the journal into a run's state, and
`engine.gates` holds the checks before a run starts. Each runbook is one module, except the `swap` package.
"""
