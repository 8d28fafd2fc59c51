"""Fuzz a parser with mutations of real samples.

    @fuzz(mutations(["gpu[1-4]", "n1,n2"]))
    def test_hostlists(text):
        with suppress(ValueError):  # the documented error; any other fails
            expand(text)

Each test runs twice: `[few]` tries the same few inputs every time, and `[long]`, in every fifth
`make matrix`, tries new ones for FUZZ_S seconds (default 20). An input that takes too much CPU time or memory
fails too.
"""

import os
import re
import resource
import signal
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

#: For one input. CPU time, so that a loaded machine does not fail; a sound parser needs a hundredth of it.
CPU_S, MEMORY_BYTES = 10, 1 << 30
_SIZE_MAX = 200_000
_TEXTS = (
    *"\0\n\r\t \"'\\()[]{}<>,:;=|&!~*?+-.%$#/_eE0²٣İßſµ\u2028\u202e\ufeff\ufffd😀",
    *("\x1b[31m", "-1", "1e999", "1e-999", "nan", "inf", "null", "0x", "9" * 20, "9" * 400, "9" * 5000),
)
_BYTES = (
    *(bytes([first]) for first in b"\x00\x01\x30\x7f\x80\x81\x84\x90\x91\xc0\xc1\xc7\xff"),
    *(bytes([first]) + b"\xff" * 4 for first in b"\xc6\xdb\xdd\xdf\x84"),  # the longest of msgpack and DER
    *(b"\xcf" + b"\xff" * 8, b"\xcb\x7f\xf8" + bytes(6), b"\xd7\xff" + b"\xff" * 8, b"\x91" * 5000),
)
#: Anything that JSON or msgpack can hold.
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.sampled_from(_TEXTS),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(_TEXTS), inner, max_size=3),
    max_leaves=4,
)


@st.composite
def mutations(draw, samples):
    """One of the samples, texts or bytes, after a few edits. `samples` may be a strategy."""
    samples = samples if isinstance(samples, st.SearchStrategy) else st.sampled_from(samples)
    value = draw(samples)
    is_text = isinstance(value, str)
    odd = st.sampled_from(_TEXTS) | st.text(max_size=3) if is_text else st.sampled_from(_BYTES)
    for edit in draw(st.lists(st.sampled_from("insert replace word drop repeat splice".split()), max_size=4)):
        start = draw(st.integers(0, len(value)))
        end = start + draw(st.integers(1, 12))
        if edit == "insert":
            end, new = start, draw(odd)
        elif edit == "word" and is_text and (words := list(re.finditer(r"[0-9]+|[A-Za-z]+", value))):
            (start, end), new = words[start % len(words)].span(), draw(odd)
        elif edit == "repeat":
            new = value[start:end] * draw(st.sampled_from((2, 50, 5000)))
        elif edit == "splice":
            other = draw(samples)
            end, new = len(value), other[draw(st.integers(0, len(other))) :]
        elif edit == "drop":
            end, new = draw(st.sampled_from((end, len(value)))), value[:0]
        else:  # of the same length, so that the sizes in a binary format still hold
            new = draw(odd if is_text else odd | st.binary(min_size=1, max_size=2))
            end = start + len(new)
        value = (value[:start] + new + value[end:])[:_SIZE_MAX]
    return value


@st.composite
def altered(draw, document):
    """A decoded document in which one part, at any depth, is replaced or missing."""
    if not isinstance(document, dict | list | tuple) or not document or not draw(st.integers(0, 7)):
        return draw(VALUES)
    copy = dict(document) if isinstance(document, dict) else list(document)
    key = draw(st.sampled_from(list(copy) if isinstance(copy, dict) else range(len(copy))))
    if draw(st.integers(0, 5)):
        copy[key] = draw(altered(copy[key]))
    else:
        del copy[key]
    return copy


@contextmanager
def bounded(cpu_s=CPU_S, memory_bytes=MEMORY_BYTES):
    """Fail if the block takes more CPU time than this; raise `MemoryError` in it if it takes more memory."""

    def hangs(*_):
        pytest.fail(f"one input took more than {cpu_s} s of CPU time")

    limits = resource.getrlimit(resource.RLIMIT_DATA)
    used_bytes = int(Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()
    most = min(limit for limit in (used_bytes + memory_bytes, *limits) if limit != resource.RLIM_INFINITY)
    handler = signal.signal(signal.SIGPROF, hangs)
    signal.setitimer(signal.ITIMER_PROF, cpu_s)
    resource.setrlimit(resource.RLIMIT_DATA, (most, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, limits)
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, handler)


def fuzz(*strategies):
    """Make a test of a function that takes one value of each strategy."""

    def decorate(check):
        @pytest.mark.parametrize("effort", ["few", pytest.param("long", marks=pytest.mark.rotating)])
        def test(effort):
            def attempt(values):
                with bounded():
                    check(*values)

            attempt.__qualname__ = attempt.__name__ = check.__name__
            profile = settings.get_profile("few" if effort == "few" else "many")
            run = settings(profile, database=None)(given(st.tuples(*strategies))(attempt))
            until_s = time.monotonic() + float(os.environ.get("FUZZ_S", 20))
            run()
            while effort == "long" and time.monotonic() < until_s:
                run()

        return test

    return decorate
