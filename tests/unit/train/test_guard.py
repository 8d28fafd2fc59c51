"""Which errors a guard keeps from the script, and which it lets pass."""

import signal

import pytest

from gridagent.train import SessionError, StepAborted
from gridagent.train.common.guard import ErrorBoundary


def test_each_error_is_passed_on_and_only_the_first_is_logged(caplog) -> None:
    texts: list[str] = []
    guard = ErrorBoundary("snapshot", texts.append)
    for error in (ValueError("first"), MemoryError()):
        with guard:
            raise error
    assert texts == ["first", "MemoryError"]
    assert guard.failure == "snapshot has failed with ValueError: first"
    assert [guard.failure in record.getMessage() for record in caplog.records] == [True]


def test_an_error_in_the_report_of_an_error_is_kept_back_too() -> None:
    guard = ErrorBoundary("snapshot", lambda _text: 1 // 0)
    assert guard.around(lambda: {}["key"])("an optimizer", (), {}) is None
    assert "KeyError" in guard.failure


@pytest.mark.parametrize("kind", [SessionError, StepAborted, KeyboardInterrupt, SystemExit])
def test_a_misuse_an_aborted_step_and_an_exit_pass(kind) -> None:
    guard = ErrorBoundary("snapshot")
    with pytest.raises(kind), guard:
        raise kind
    assert not guard.failure


def named(number, frame) -> None:
    raise TimeoutError


def starred(*_) -> None:
    raise TimeoutError


class Watchdog:
    def __call__(self, number, frame) -> None:
        signal.signal(number, signal.SIG_IGN)
        starred()


@pytest.mark.parametrize("handler", [named, starred, Watchdog()], ids=["named", "starred", "object"])
def test_what_a_signal_handler_of_the_script_raises_passes(handler) -> None:
    before = signal.signal(signal.SIGURG, handler)
    try:
        with pytest.raises(TimeoutError), ErrorBoundary("snapshot"):
            signal.raise_signal(signal.SIGURG)
    finally:
        signal.signal(signal.SIGURG, before)
