"""Limits that the agent and gridctl each define. docs/generate/limits.py takes the others from the code."""

from gridagent.node.telemetry import replay
from gridctl.ports import compressed
from gridctl.ports.recording import reader


def test_the_agent_reads_recordings_within_the_same_limits() -> None:
    assert replay.HEADER_BYTES_MAX == reader.DOCUMENT_BYTES_MAX
    assert replay.LINE_BYTES_MAX == reader.LINE_BYTES_MAX
    assert replay.TIME_MAX_S == reader.TIME_MAX_S
    assert replay.UNPACKED_FREE_BYTES == compressed.UNPACKED_FREE_BYTES
    assert replay.GZIP_RATIO_MAX == compressed.GZIP_RATIO_MAX
