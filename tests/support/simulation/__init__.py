"""A deterministic simulation of a whole job under `gridctl launch`: `python -m support.simulation --help`.

The launchers, the runners and the controller are the product's own code, and so are the agent's table of
sessions, its lease and its dispatcher. Simulated are the clock, the processes, the network, the mounts of the
job's folder, and the training script. They are passed in as ports (`seams.py`, `runner.py`, `agent.py`),
and `patches.py` checks that nothing is patched.
"""
