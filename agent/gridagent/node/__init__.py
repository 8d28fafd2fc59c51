"""The daemon of a node: its API, operations, telemetry and stores."""
