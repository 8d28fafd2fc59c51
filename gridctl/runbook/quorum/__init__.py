"""The `rejoin` runbook: spares replace replicas of a job that takes quorum steps, which trains on."""
