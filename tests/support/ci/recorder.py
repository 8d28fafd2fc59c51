"""The pytest plugin behind `--record-durations` and `--record-areas`.

Under xdist only the workers collect, and only the controller sees every report. So each report says how many
tests its file and its area have, and the controller writes a record as soon as that many have ended.
"""

from collections import Counter, defaultdict
from collections.abc import Generator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pytest

from support.ci.areas import area_of, digests, read_areas, record_area
from support.ci.durations import file_of, record_duration


@dataclass
class Tally:
    """The results so far of a test, a file or an area."""

    ended: int = 0
    passed: int = 0
    has_failed: bool = False
    duration_s: float = 0.0

    def add(self, test: "Tally") -> None:
        self.ended += 1
        self.has_failed |= test.has_failed
        if test.passed and not test.has_failed:
            self.passed += 1
            self.duration_s += test.duration_s


class Recorder:
    """Writes .ci/durations.txt and .ci/passed.txt while the tests run."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._root = config.rootpath
        self._areas = read_areas(self._root)
        self._is_worker = hasattr(config, "workerinput")
        self._records_durations = config.getoption("--record-durations")
        #: Taken first: a file that is edited during the run has not been tested.
        self._digests = {}
        if config.getoption("--record-areas") and not self._is_worker:
            self._digests = digests(self._root)
        self._collected: Counter[str] = Counter()
        self._tallies: defaultdict[str, Tally] = defaultdict(Tally)

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        """Count the CI tests of each file, before any is deselected."""
        self._collected[file_of(item.nodeid)] += 0 if item.get_closest_marker("matrix") else 1

    @cached_property
    def _sizes(self) -> dict[str, int]:
        """The number of CI tests in each file and area that was collected whole."""
        if self._config.getoption("lf", False):
            return {}
        start = self._config.invocation_params.dir
        in_part = {(start / file_of(word)).resolve() for word in self._config.args if "::" in word}
        sizes = {
            file: count
            for file, count in self._collected.items()
            if (self._root / file).resolve() not in in_part
        }
        by_area = defaultdict(list)
        for path in Path(self._root, "tests").rglob("test_*.py"):
            file = path.relative_to(self._root).as_posix()
            by_area[area_of(file, self._areas)].append(file)
        for area, files in by_area.items():
            if area and all(file in sizes for file in files):
                sizes[area] = sum(sizes[file] for file in files)
        return sizes

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        file = file_of(item.nodeid)
        report.is_matrix = bool(item.get_closest_marker("matrix"))
        report.file_size = self._sizes.get(file)
        report.area = area_of(file, self._areas)
        report.area_size = self._sizes.get(report.area)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_worker:
            return
        test = self._tallies[report.nodeid]
        test.duration_s += report.duration
        test.has_failed |= report.failed
        if report.when == "call" and report.passed:
            test.passed = 1
        if report.when != "teardown":
            return
        if report.is_matrix:
            self._end_case(report.nodeid, test)
        else:
            self._end_test(report, test)

    def _end_case(self, name: str, case: Tally) -> None:
        if not self._records_durations:
            return
        if case.has_failed:
            record_duration(self._root, name, None)  # CI draws only from those that are known to pass
        elif case.passed:
            record_duration(self._root, name, case.duration_s)

    def _end_test(self, report: pytest.TestReport, test: Tally) -> None:
        file = self._tallies[file_of(report.nodeid)]
        file.add(test)
        if self._records_durations and file.ended == report.file_size and file.passed:
            record_duration(self._root, file_of(report.nodeid), file.duration_s)
        if report.area not in self._digests:
            return
        area = self._tallies[report.area]
        area.add(test)
        if test.has_failed:
            record_area(self._root, report.area, None)
        elif area.ended == report.area_size and area.passed and not area.has_failed:
            record_area(self._root, report.area, self._digests[report.area])
