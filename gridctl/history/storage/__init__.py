"""Write the journal and telemetry to Parquet, and compact it."""
