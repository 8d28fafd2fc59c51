"""The journal and node telemetry as SQL tables and views, whether or not yet archived as Parquet.

`History` runs queries; the `storage` package writes the store. DuckDB is imported lazily.
"""

from gridctl.history.query.reader import VIEWS, History, HistoryError

__all__ = ["VIEWS", "History", "HistoryError"]
