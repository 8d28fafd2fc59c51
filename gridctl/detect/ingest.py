"""Turn the raw lines of a node's stream into findings.

Lines are decoded in batches, and of a sample only the metrics that a rule reads; a sample that changes
nothing is skipped. All else goes through `Watch.feed`; the outputs are the same as if everything did.
"""

import msgspec

from gridagent.wire import StreamRecord
from gridctl.detect.unchanged import Shape
from gridctl.detect.watchdog import Watch
from gridctl.model.health.findings import Output
from gridctl.rules.tables import DetectPolicy


class Ingest:
    """Feed stream lines to a `Watch`. `unreadable` counts the lines that are not valid records."""

    def __init__(self, policy: DetectPolicy, watch: Watch) -> None:
        self.unreadable = 0
        self._watch = watch
        self.shape = Shape(policy)
        self._lines = msgspec.json.Decoder(self.shape.line).decode_lines
        self._record = msgspec.json.Decoder(StreamRecord).decode

    def feed(self, node: str, lines: bytes, now_unix_s: float | None = None) -> list[Output]:
        """Process complete lines of one node's stream. `now_unix_s` as in `Watch.feed`.

        The connection identifies the sender: `node` overrides the name in a record.
        """
        try:
            decoded = self._lines(lines)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            decoded = []
        watched, shape = self._watch.node(node), self.shape
        outputs: list[Output] = []
        texts: list[bytes] = []
        for index, line in enumerate(decoded):
            sample = line.kind == "sample" and line.v is not None and line.v.v is not None
            at_unix_s = line.t_unix_s if now_unix_s is None else now_unix_s
            if sample:
                skipped = watched.try_skip(line, at_unix_s, shape)
            else:
                skipped = line.kind == "beat" and watched.beats(line.boot, at_unix_s)
            if skipped:
                continue
            if not texts:
                texts = _texts(lines)
                if len(texts) != len(decoded):
                    break
            outputs += self._feed_full(node, texts[index], now_unix_s)
            if sample:
                watched.learn(line, shape)
        else:
            if decoded:
                return outputs
            index = 0
        for text in _texts(lines)[index:]:
            outputs += self._feed_full(node, text, now_unix_s)
        return outputs

    def record(self, record: StreamRecord, now_unix_s: float | None = None) -> list[Output]:
        """Process one already decoded record, like `feed`."""
        watched = self._watch.node(record.node)
        at_unix_s = record.t_unix_s if now_unix_s is None else now_unix_s
        if record.kind == "beat":
            return [] if watched.beats(record.boot, at_unix_s) else self._watch.feed(record, now_unix_s)
        line = self.shape.to_line(record) if record.kind == "sample" else None
        if line is None:
            return self._watch.feed(record, now_unix_s)
        if watched.try_skip(line, at_unix_s, self.shape):
            return []
        outputs = self._watch.feed(record, now_unix_s)
        watched.learn(line, self.shape)
        return outputs

    def _feed_full(self, node: str, text: bytes, now_unix_s: float | None) -> list[Output]:
        try:
            record = self._record(text)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            self.unreadable += 1
            return []
        if record.node != node:
            record = msgspec.structs.replace(record, node=node)
        return self._watch.feed(record, now_unix_s)


def _texts(lines: bytes) -> list[bytes]:
    return [text for text in lines.split(b"\n") if text.strip()]
