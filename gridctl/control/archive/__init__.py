"""Store telemetry, compact the history, and sign the journal."""
