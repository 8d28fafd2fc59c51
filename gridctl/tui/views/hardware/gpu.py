"""The views of one GPU, and of one Xid on it."""

from collections.abc import Iterator

from gridagent.common.plural import plural
from gridagent.wire import DeviceReadings
from gridctl.model.display.live import NodeRow
from gridctl.model.health.devices import throttled_by
from gridctl.tui.data.times import moment
from gridctl.tui.views.decision import RAW, SENTENCE, WORD
from gridctl.tui.views.hardware.base import SEVERITY_TONES, NodePartView, xid_rule
from gridctl.tui.views.hardware.boxes import FRAME_CELLS, Box
from gridctl.tui.views.hardware.charts import GPU_FIGURES, LETTER_TONES, LETTER_WORDS, span_text
from gridctl.tui.widgets.text import short, table

#: A line's name -> each reading with its form.
_READINGS = {
    "ECC": {
        "ecc_sbe_total": "{} corrected",
        "ecc_dbe_total": "{} uncorrectable",
        "retired_pages": "{} pages retired",
    },
    "remaps": {
        "remap_corr_total": "{} corrected",
        "remap_uncorr_total": "{} uncorrectable",
        "remap_pending": "{} pending",
        "remap_failed": "{} failed",
    },
    "PCIe": {"pcie_gen": "generation {}", "pcie_width": "{} lanes", "pcie_replay_total": "{} replays"},
    "NVLink": {
        "nvlink_down": "{} down",
        "nvlink_crc_total": "{} CRC errors",
        "nvlink_replay_total": "{} replays",
    },
    "clocks": {"sm_clock_mhz": "SM {} MHz", "mem_clock_mhz": "memory {} MHz"},
    "heat": {"mem_temp_c": "memory {} °C", "temp_margin_c": "{} °C below throttling"},
}


class GpuView(NodePartView):
    """One GPU: NODE/NUMBER."""

    name = "gpu"
    depth = 1

    def above(self) -> tuple[str, str]:
        return "node", self.path[0]

    def neighbours(self) -> list[str]:
        return [f"{self.row.name}/{number}" for number in range(len(self.row.devices))] if self.row else []

    def boxes_of(self, row: NodeRow) -> Iterator[list[Box]]:
        if self.about not in self.neighbours():
            usage = (
                f"{row.name} has {plural(len(row.devices), 'GPU')}. Use :gpu NODE/NUMBER, counting from 0."
            )
            yield [Box("No such GPU", [short(usage, SENTENCE)])]
            return
        name, letter = f"gpu:{self.path[1]}", row.devices[int(self.path[1])]
        gpu = self.found.readings(name)
        facts = (
            f"found: {LETTER_WORDS.get(letter, 'unknown')}",
            f"node: {row.verdict}",
            "LOST" if gpu.values.get("lost") else "",
            f"throttled: {', '.join(throttled_by(gpu))}" if throttled_by(gpu) else "",
            gpu.about.get("model", row.gpu_model),
            gpu.about.get("pci", ""),
        )
        title, line = (
            short(f"GPU {self.path[1]} of {row.name}", WORD),
            short("   ".join(filter(None, facts)), SENTENCE),
        )
        problem = self.readings_problem
        yield [Box(title, [line], problem or span_text(self.found), LETTER_TONES.get(letter, ""))]
        yield from self.charts(name, GPU_FIGURES, max(4, (self.app.size.height - 25) // 2))
        yield from self.beside(
            self.events("Xids, and the node's incidents", self.found.xids(name)), self.processes([name])
        )
        counters = Box("Counters and identity", list(_counters(gpu)), problem, stale=bool(problem))
        yield from self.beside(self.findings("Findings", lambda device: device == name), counters)


def _counters(gpu: DeviceReadings) -> Iterator[str]:
    for title, forms in _READINGS.items():
        known = [
            form.format(f"{gpu.values[name]:,.0f}") for name, form in forms.items() if name in gpu.values
        ]
        yield f"{title + ':':<8}{', '.join(known) or 'unknown'}"
    yield from (
        f"{key + ':':<8}{short(gpu.about[key], WORD)}" for key in ("serial", "uuid") if key in gpu.about
    )


class XidView(NodePartView):
    """One Xid of a GPU: NODE/GPU/XID."""

    name = "xid"
    depth = 2

    @property
    def _device(self) -> str:
        return f"gpu:{self.path[1]}" if self.path[1].isdecimal() else self.path[1]

    def above(self) -> tuple[str, str]:
        return ("gpu", "/".join(self.path[:2])) if self.path[1].isdecimal() else ("node", self.path[0])

    def neighbours(self) -> list[str]:
        return [f"{self.path[0]}/{self.path[1]}/{seen.xid}" for seen in self.found.xids(self._device)]

    def boxes_of(self, row: NodeRow) -> Iterator[list[Box]]:
        seen = next((one for one in self.found.xids(self._device) if str(one.xid) == self.path[2]), None)
        if seen is None:
            yield [Box("Xid", [self.readings_problem or "No such Xid is known here. Use :xid NODE/GPU/XID."])]
            return
        rule = xid_rule(seen.xid)
        facts = [
            ("means", rule.meaning),
            ("default", f"{rule.severity}; at fault: {rule.fault}; action: {rule.action}"),
            ("source", rule.source),
            ("read", f"at least {plural(seen.count, 'time')}, last {moment(seen.last_unix_s)}"),
            ("first", moment(seen.first_unix_s) if seen.count > 1 else ""),
        ]
        title = short(f"Xid {seen.xid} on {seen.device} of {row.name}", WORD)
        lines = table(facts, self.line_width - FRAME_CELLS, 9)
        yield [Box(title, lines, self.readings_problem, SEVERITY_TONES.get(rule.severity, ""))]
        log = Box("Newest log lines", [short(line, RAW) for line in seen.lines])
        yield from self.beside(log, self.events("The node's incidents", []))
        yield [self.findings("Findings on this GPU", lambda device: device == self._device)]
        if seen.device in self.found.report.devices:
            yield from self.charts(seen.device, GPU_FIGURES, max(3, self.app.size.height // 8))
