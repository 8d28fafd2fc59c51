"""The agent's side of its node's ranks and spares."""
