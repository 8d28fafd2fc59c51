"""Run a job on nodes that do not find each other in a folder.

They meet at the master's address, as under torchrun. The master is then the *host*: it keeps the job's
folder, and leads. Each other node is a *guest*, whose heartbeats reach that folder over the network.
"""
