"""`gridagent join`: enrol with a token for many nodes or with a pod's, as often as anybody runs it."""
