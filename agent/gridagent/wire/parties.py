"""The addresses by which the processes of a handover know each other."""

#: The address of the coordinator's machine. Members are addressed by their party id.
COORDINATOR = "chair"
