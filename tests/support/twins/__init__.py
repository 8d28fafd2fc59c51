"""The twin test: a healthy job must come out the same under torchrun and under `gridctl launch`.

`jobs` draws a job from a seed, `running` runs it, `comparison` lists the differences, and `seeds` joins them.
"""
