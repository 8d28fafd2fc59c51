"""The data model, as frozen structs. It does no I/O and reads no clock: callers pass the time in."""
