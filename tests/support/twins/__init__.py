"""The twin test: a job must come out the same under torchrun and under `gridctl launch`, also after faults.

`jobs` draws a job from a seed, `running` runs it, `faults` strikes it, `comparison` lists the differences,
and `seeds` gives the verdict.
"""
