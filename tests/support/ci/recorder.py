"""The pytest plugin behind `--record-durations`.

Under xdist only the workers collect, and only the controller sees every report. So each report says how many
tests its file has, and the controller writes a record as soon as that many have ended.
"""

from collections import Counter, defaultdict
from collections.abc import Generator
from dataclasses import dataclass
from functools import cached_property

import pytest

from support.ci.durations import file_of, record_duration


@dataclass
class Tally:
    """The results so far of a test or a file."""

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
    """Writes .ci/durations.txt while the tests run."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._root = config.rootpath
        self._is_worker = hasattr(config, "workerinput")
        self._collected: Counter[str] = Counter()
        self._tallies: defaultdict[str, Tally] = defaultdict(Tally)

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        """Count the CI tests of each file, before any is deselected."""
        self._collected[file_of(item.nodeid)] += 0 if item.get_closest_marker("matrix") else 1

    @cached_property
    def _sizes(self) -> dict[str, int]:
        """The number of CI tests in each file that was collected whole."""
        if self._config.getoption("lf", False):
            return {}
        start = self._config.invocation_params.dir
        in_part = {(start / file_of(word)).resolve() for word in self._config.args if "::" in word}
        return {
            file: count
            for file, count in self._collected.items()
            if (self._root / file).resolve() not in in_part
        }

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        file = file_of(item.nodeid)
        report.is_matrix = bool(item.get_closest_marker("matrix"))
        report.file_size = self._sizes.get(file)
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
        if case.has_failed:
            record_duration(self._root, name, None)  # CI draws only from those that are known to pass
        elif case.passed:
            record_duration(self._root, name, case.duration_s)

    def _end_test(self, report: pytest.TestReport, test: Tally) -> None:
        file = self._tallies[file_of(report.nodeid)]
        file.add(test)
        if file.ended == report.file_size and file.passed:
            record_duration(self._root, file_of(report.nodeid), file.duration_s)
