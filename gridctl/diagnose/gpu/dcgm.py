"""Parse the reports of `dcgmi diag`, `health` and `nvlink -e`, as tables and as JSON.

A failed test is not always failed hardware, so its message decides. Messages: DCGM's dcgm_errors.h.
"""

import re
from collections.abc import Iterator, Mapping

import msgspec

from gridctl.diagnose.gpu.links import counter
from gridctl.diagnose.gpu.output import Output
from gridctl.diagnose.gpu.smi import SEEN, Named
from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.prefilter import containing, like

#: Patterns for a message without spaces and punctuation, because the table breaks lines within words. Each
#: gives a value that other tools report too, or a rule.
_MEANINGS: tuple[tuple[str, tuple[str, object] | str], ...] = (
    ("remappingfailed|rowremapfail", ("remap_failed", True)),
    ("remappingsarepending|pendingrowremap", ("remap_pending", True)),
    ("pendingretiredpage|pendingpageretirement", ("retired_pending", True)),
    ("ormoreretiredpages|excessof[0-9]+retired|rowremaplimit", ("unrepairable", True)),
    ("sramthreshold", ("sram_threshold", True)),
    ("volatiledoublebit", ("ecc_dram_ue_total", 1)),
    ("corruptinforom", ("inforom", "corrupt")),
    ("fallenoffthebus|gpuislost", ("field:DCGM", "GPU is lost")),
    ("uncontainederror", ("xid", 95)),
    ("requiresareset", ("recovery_action", 1)),
    ("nodereboot", ("recovery_action", 2)),
    ("drainp2p", ("recovery_action", 3)),
    ("reducedcapacityduetoafault", ("recovery_action", 4)),
    ("thermalviolation|thermalslowdown|exceededuserspecifiedmaximumallowedtemp", "dcgm.thermal"),
    ("faultymemory|memorymismatch|miscompare|nanvaluememory|unsuccessfully", "dcgm.diag_failed"),
    ("powerbrake", "dcgm.power_brake"),
    ("runningatpcilink", "smi.pcie_downgrade"),
    ("fabricstateis|fabricmanagercluster|systemnotyetinitialized", "fabric.registration"),
    ("link[0-9]+iscurrentlydown|nvlinksareupoutof", "fabric.links_down"),
    ("imex[a-z]*statusis", "dcgm.imex"),
    ("duetopowerviolation|rowswereremapped|singlebitecc|hadacontainederror", "dcgm.notice"),
    (
        "persistencemode|graphicscontexts|environmentvariable|denylist|blacklist|cannotopenlib|permission"
        "|couldnotbeaccessed|numberofdevicesnvml|couldntallocate|cannotallocate|outofmemory|mcutil|inuseby"
        "|busyorunavailable|enforcedpowerlimit|eccisnotenabled|notturnedon|pendingstate|migconfig|migmode"
        "|nonroot|abortedearly|badparameter|driverversionisinsufficient|hostengine|isskipped|wasskipped"
        "|nokernelimage|unsupportedtoolchain",
        "dcgm.setup",
    ),
)
_PATTERNS = tuple((re.compile(pattern), meaning) for pattern, meaning in _MEANINGS)
_SETUP_TESTS = re.compile("(?:deny|black)list|library|permissions|persistence|environment|graphicsproc")
_RESULT = (
    r"(?:GPU(?P<one>[0-9]{1,3}): |(?:CPU|Switch)[0-9]{1,3}: )?(?P<result>Pass|Fail|Warn|Skip|Not Run)"
    r"(?: - (?:All|GPUs?: (?P<gpus>[0-9, ]{1,200})))?(?: +Code: .{0,20})?"
)
_GPU_IN_TEXT = re.compile(r"GPU ?([0-9]{1,3})")
_METADATA = re.compile(r"Diagnostic$|.*(?:Version|Detected)$")
_HEALTH = ("Healthy", "Warning", "Failure")
_TEXT_CHARS_MAX, _ITEMS_MAX = 2000, 1024


class Check(msgspec.Struct):
    """One test of the diagnostic, or one GPU's part in the health check."""

    name: str
    failed: list[int | None] = []
    warned: list[int | None] = []
    passed: bool = False
    passed_gpus: set[int | None] = set()
    messages: list[tuple[int | None, str]] = []

    def result(self, word: str, gpus: list[int | None]) -> None:
        """Take a result of these GPUs; None stands for all."""
        word = word.lower()
        if word in ("pass", "healthy"):
            self.passed = True
            self.passed_gpus.update(gpus[: _ITEMS_MAX - len(self.passed_gpus)])
        if not word.startswith(("pass", "healthy", "skip", "not run")):
            indexes = self.warned if word.startswith("warn") else self.failed
            indexes += gpus[: _ITEMS_MAX - len(indexes)]

    def is_odd(self, index: int | None) -> bool:
        """Return whether a GPU has failed where at least as many others have passed."""
        return index in self.failed and len(self.passed_gpus - {None}) >= len(set(self.failed))

    def message(self, index: int | None, text: str) -> None:
        """Take the start of a message."""
        named = _GPU_IN_TEXT.match(text)
        if len(self.messages) < _ITEMS_MAX:
            self.messages.append(
                (int(named[1]) if index is None and named else index, text[:_TEXT_CHARS_MAX])
            )

    def more(self, text: str) -> None:
        """Take the next line of the last message."""
        index, before = self.messages[-1]
        self.messages[-1] = index, (before + text)[:_TEXT_CHARS_MAX]


class CheckParser(Output):
    """The base of the parsers of dcgmi's checks. It turns a check's result into a rule."""

    def judge(self, check: Check, tool: str) -> None:
        """Report what a check of `tool`, diag or health, found."""
        fails = "dcgm.diag_failed" if tool == "diag" else "dcgm.unhealthy"
        if _SETUP_TESTS.search(key_of(check.name)):
            fails = "dcgm.setup"
        warns = "dcgm.warning" if fails == "dcgm.diag_failed" else fails
        unbridged = self._all_down(check, tool)
        for index, text in check.messages:
            failed = bool(check.failed) or not (check.passed or check.warned)
            self._message(check, index, " ".join(text.split()), fails if failed else warns, unbridged)
        explained = {index for index, _ in check.messages}
        for name, word, indexes in ((fails, "failed", check.failed), (warns, "warns", check.warned)):
            single = [index for index in indexes if index is not None]
            for index in dict.fromkeys(single or indexes):
                if index not in explained and None not in explained and (single or not explained):
                    self.verdict(name, f"{check.name} {word}", index)
        if check.passed:
            self.verdict(f"dcgm.{tool}_passed", check.name)

    def _message(self, check: Check, index: int | None, text: str, otherwise: str, unbridged: bool) -> None:
        squeezed = re.sub(r"[^a-z0-9]", "", text.lower())
        if index is None and (named := re.search(r"\bGPU ([0-9]{1,3})", text)):
            index = int(named[1])
        meanings = [meaning for pattern, meaning in _PATTERNS if pattern.search(squeezed)]
        meanings += [
            ("xid", xid)
            for xid in re.findall(r"(?:detectedxid|(?<!s)xid(?=[0-9]+det))([0-9]{1,3})", squeezed)
        ]
        for meaning in meanings or [otherwise]:
            if isinstance(meaning, tuple):
                self.sample([("index", index), meaning])
            elif meaning == "fabric.links_down" and unbridged:
                self.verdict("dcgm.no_links", f"{check.name}: {text}", index)
            elif meaning == "dcgm.setup" and "busyorunavailable" in squeezed and check.is_odd(index):
                self.verdict("dcgm.odd_gpu", f"{check.name}: {text}", index)
            elif meaning != "dcgm.setup" or len(meanings) <= 1:
                self.verdict(meaning, f"{check.name}: {text}", index)

    @staticmethod
    def _all_down(check: Check, tool: str) -> bool:
        """Return whether no GPU passes and each lacks its first link, as on cards without bridges."""
        first, second = (
            {index for index, text in check.messages if f"link{link}iscurrentlydown" in text.replace(" ", "")}
            for link in (0, 1)
        )
        # The health check lists no healthy GPU, so there it must be the first GPU, and more than one link.
        everywhere = 0 in second if tool == "health" else len(first) > 1 or set(check.failed) <= {None, 0}
        return everywhere and not check.passed and first >= {index for index, _ in check.messages}

    def document(self, document: Mapping[str, object]) -> bool:
        """Process a JSON document; return False if it is not a report of dcgmi."""
        runs = [document, *_objects(document.get("iterations"))]
        reports = [
            run[key] for run in runs for key in ("DCGM GPU Diagnostic", "DCGM Diagnostic") if key in run
        ]
        for report in _objects(reports):
            if isinstance(error := report.get("runtime_error"), str):
                self.verdict("dcgm.not_run", error)
            for category in _objects(report.get("test_categories")):
                for test in _objects(category.get("tests")):
                    self.judge(_check_of(test), "diag")
        body, header = document.get("body"), document.get("header")
        titles = [str(title) for title in header[:4]] if isinstance(header, list) else []
        if not isinstance(body, dict) or not ("Overall Health" in body or "NVLINK Error Counts" in titles):
            return bool(reports)
        tree = Tree(self.host, self.command, self._take)
        for left, right in (*((title, "") for title in titles), *_rows(body, 0)):
            tree.row(left, right)
        tree.end()
        return True


def _objects(value: object) -> list[dict[str, object]]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _indexes(text: object) -> list[int | None]:
    return [int(index) for index in re.findall(r"[0-9]{1,3}", str(text)[:400])] or [None]


def _check_of(test: Mapping[str, object]) -> Check:
    check = Check(str(test.get("name", "test"))[:60])
    for result in _objects([*_objects(test.get("results")), test.get("test_summary")]):
        entity = result.get("entity_id") if result.get("entity_group", "GPU") == "GPU" else None
        gpus = _indexes(result.get("gpu_id", result.get("gpu_ids", entity)))
        check.result(str(result.get("status", "skip")), gpus)
        warnings = result.get("warnings") or []
        for warning in warnings if isinstance(warnings, list) else [warnings]:
            text = warning.get("warning", warning.get("warnings")) if isinstance(warning, dict) else warning
            check.message(gpus[0] if len(gpus) == 1 else None, str(text))
    return check


def _rows(children: Mapping[str, object], depth: int) -> Iterator[tuple[str, str]]:
    """Yield a JSON tree as the rows that the table would have."""
    for name, node in children.items():
        if isinstance(node, dict):
            yield name, str(node.get("value", ""))
            if isinstance(overflow := node.get("overflow"), list):
                yield from (("", str(text)) for text in overflow)
            if isinstance(inner := node.get("children"), dict) and depth < 8:
                yield from _rows(inner, depth + 1)


def _cells(line: str) -> tuple[str, str] | None:
    """Return the two cells of a row, the second with its spaces; empty ones for a rule."""
    text = line.strip()
    if text.startswith(("+-", "+=", "|-")):
        return "", ""
    left, _, right = text.removesuffix("|")[1:].partition("|")
    return (left.strip(), right[1:-1] if right.endswith(" ") else right[1:]) if text[:1] == "|" else None


class Diagnostic(CheckParser):
    """The table of `dcgmi diag`."""

    BEGIN = re.compile(
        r" *+(?:Successfully ran diagnostic|\| Diagnostic +\| Result|[|+]-----  (?:Deployment|Hardware|Stress"
        r"|Integration)|\|[^|]{1,40}\| (?:GPU[0-9]+: (?:Pass|Fail|Warn)|(?:Pass|Fail|Warn) - [AG])"
        r"|\| (?:Warning|Error) +\| GPU )"
    )
    TESTS = (containing("Successfully ran diagnostic"), like(r"\n *+(?:\||\+-----  [A-Z])"))
    _RESULT = re.compile(_RESULT)
    _PROGRESS = re.compile(r"Successfully ran diagnostic|Running iteration [0-9]|Passed all [0-9]+ runs")

    def start(self) -> None:
        """Begin before the first test."""
        self._check = Check("a test")
        self._in_message = False
        self._headed = self._closed = False

    def feed(self, line: str) -> bool:
        """Process one line."""
        cells = _cells(line)
        if cells is None:
            return self._PROGRESS.match(line.strip()) is not None
        left, right = cells
        self._headed |= left == "Diagnostic"
        self._closed = not line.strip("+- ")
        if result := self._RESULT.fullmatch(right.strip()):
            if left:
                self.judge(self._check, "diag")
                self._check = Check(left)
            self._check.result(result["result"], _indexes(result["one"] or result["gpus"]))
            self._in_message = False
        elif left.startswith(("Warning", "Error")):
            self._check.message(_indexes(left)[0], right)
            self._in_message = True
        elif left:
            self._in_message = False
            return left.startswith("Info") or _METADATA.match(left) is not None
        elif self._in_message:
            self._check.more(right)
        return True

    def end(self) -> None:
        """End the table."""
        if self._headed and not self._closed and not (self._check.failed or self._check.messages):
            self.verdict("dcgm.cut", f"the table ends at {self._check.name}")
        self.judge(self._check, "diag")
        self.start()


class Tree(CheckParser):
    """The tables of `dcgmi health -c` and `dcgmi nvlink -e`."""

    BEGIN = re.compile(
        r" *+\| *+(?:Health Monitor Report|NVLINK Error Counts|(?:Group [0-9]+ +\| )?Overall Health)"
    )
    TESTS = (like(r"\n *+\|"),)
    _ENTITY = re.compile(r"(?:GPU(?: ID:)? )?([0-9]{1,3})")

    def start(self) -> None:
        """Begin before the first row."""
        self._check = Check("health check")
        self._index: int | None = None
        self._of_gpus = True
        self._counters: Named | None = None
        self._link = ""

    def feed(self, line: str) -> bool:
        """Process one line."""
        cells = _cells(line)
        return cells is not None and self.row(cells[0].removeprefix("-> "), cells[1].strip())

    def row(self, left: str, right: str) -> bool:
        """Process one row; return False if it is not known."""
        if left in ("Health Monitor Report", "NVLINK Error Counts"):
            self.end()
            self._counters = [] if "NVLINK" in left else None
        elif entity := self._ENTITY.fullmatch(left):
            self._index = int(entity[1]) if self._of_gpus else None
            if right:
                self._check.result(right, [self._index])
        elif self._counters is not None:
            if re.fullmatch("Link [0-9]{1,2}", left):
                self._link = left[5:]
            elif right and len(self._counters) < _ITEMS_MAX:
                self._counters += counter(left, right, self._link)
        elif "Overall Health" in left + right:
            self._check.result(f"{left} {right}".split()[-1], [None])
        elif left and not right:
            self._of_gpus = left == "GPU" if left != "Errors" else self._of_gpus
        elif right in _HEALTH or " system: " in right:
            self._check.message(self._index, f"{left} {right} - ".lstrip())
        elif right and self._check.messages:
            self._check.more(f"{right} ")
        else:
            return not right
        return True

    def end(self) -> None:
        """End the report."""
        if self._counters is not None:
            self.sample([("index", self._index), SEEN, *self._counters])
        self.judge(self._check, "health")
        self.start()
