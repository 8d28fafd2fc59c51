"""Log sources: the kernel's ring buffer and rotating files."""

import errno
import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.node.telemetry import Reading
from gridagent.node.telemetry.host.sysfs import Tree
from gridagent.node.telemetry.logs import kmsg, logfile
from gridagent.node.telemetry.logs.cursor import LINE_BYTES_MAX, LogProbe
from gridagent.node.telemetry.logs.kmsg import FIRST_S, LATE_S, Kmsg
from gridagent.node.telemetry.logs.logfile import GRACE_S, OLD_MAX, LogFile

#: A timeout for operations that take milliseconds on an idle machine.
TIMEOUT_S = 30.0
UPTIME_S = 5000.0


def lines(readings: list[Reading]) -> list[str]:
    return [reading.v["line"] for reading in readings if reading.kind == "log"]


def states(readings: list[Reading]) -> list[str]:
    return [reading.v["state"] for reading in readings if reading.kind == "note"]


class Clock:
    def __init__(self) -> None:
        self.now_s = UPTIME_S

    def __call__(self) -> float:
        return self.now_s


# ---- the kernel's ring buffer, faked by a file


def record(seq: int, text: str, at_s: float = UPTIME_S) -> str:
    return f"4,{seq},{int(at_s * 1e6)},-;{text}\n SUBSYSTEM=pci\n"


class Ring:
    """A system root with a kernel log and a boot id, on which agents can be restarted."""

    def __init__(self, root: Path) -> None:
        self.root, self.clock = root, Clock()
        (root / "dev").mkdir()
        (root / "proc/sys/kernel/random").mkdir(parents=True)
        self.device = root / "dev/kmsg"
        self.boot("b-1")

    def boot(self, name: str) -> None:
        (self.root / "proc/sys/kernel/random/boot_id").write_text(f"{name}\n")
        self.device.write_text("")

    def print(self, *texts: str) -> None:
        with self.device.open("a") as file:
            file.write("".join(texts))

    def agent(self) -> Kmsg:
        return Kmsg(Tree(self.root, "kmsg"), self.root / "cursors/k.json", self.clock)


def poll(probe: LogProbe) -> list[Reading]:
    return [*probe.read(), *probe.acknowledge()]


@pytest.fixture
def ring(tmp_path: Path) -> Ring:
    return Ring(tmp_path)


def test_records_are_passed_on_unchanged(ring: Ring) -> None:
    ring.print(record(7, "pcieport 0000:00:01.0: AER: ..."), record(8, "second"))
    agent = ring.agent()
    found = poll(agent)
    assert lines(found) == ["4,7,5000000000,-;pcieport 0000:00:01.0: AER: ...", "4,8,5000000000,-;second"]
    assert {reading.v["source"] for reading in found} == {"kmsg"}
    assert poll(agent) == []
    ring.print("4,9,5000000000,-;in two")
    assert poll(agent) == []
    ring.print(" parts\n")
    assert lines(poll(agent)) == ["4,9,5000000000,-;in two parts"]


def test_a_restarted_agent_resumes_after_the_last_acknowledged_record(ring: Ring) -> None:
    ring.print(record(1, "one"), record(2, "two"))
    agent = ring.agent()
    poll(agent)
    ring.print(record(3, "three"))
    agent.read()  # read, but the agent died before it was spooled
    agent.close()
    ring.print(record(4, "four"))
    again = ring.agent()
    assert [line[-5:] for line in lines(poll(again))] == ["three", ";four"]
    again.close()
    assert poll(ring.agent()) == []


def test_overwritten_records_are_reported_as_lost(ring: Ring) -> None:
    ring.print(record(1, "one"))
    agent = ring.agent()
    poll(agent)
    agent.close()
    ring.device.write_text(record(41, "after a storm"))
    found = poll(ring.agent())
    assert (states(found), found[0].v["lost"]) == (["lost"], 39)
    assert len(lines(found)) == 1


def test_an_overrun_signalled_by_the_kernel_is_reported(ring: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    agent = ring.agent()
    ring.print(record(1, "one"))
    poll(agent)
    answers: list[bytes | int] = [errno.EPIPE, record(6, "six").encode(), errno.EAGAIN]

    def read(_descriptor: int, _length: int) -> bytes:
        answer = answers.pop(0)
        if isinstance(answer, int):
            raise OSError(answer, os.strerror(answer))
        return answer

    monkeypatch.setattr(kmsg.os, "read", read)
    found = poll(agent)
    assert (states(found), found[0].v["lost"], len(lines(found))) == (["lost"], 4, 1)


def test_a_records_age_does_not_depend_on_the_drifting_kernel_clock(ring: Ring) -> None:
    """Months after boot, timestamps are minutes off. A record that the last poll did not find is new."""
    agent = ring.agent()
    ring.print(record(1, "first"))
    poll(agent)
    ring.clock.now_s += 1
    ring.print(record(2, "one", at_s=UPTIME_S - 900))
    ring.clock.now_s += LATE_S * 2
    ring.print(record(3, "two", at_s=UPTIME_S - 900))
    assert [found.v.get("late_s") for found in poll(agent)] == [LATE_S * 2 + 1] * 2
    ring.clock.now_s += 1
    ring.print(record(4, "three", at_s=UPTIME_S - 900))
    assert [found.v.get("late_s") for found in poll(agent)] == [None]


def test_after_a_reboot_everything_is_new(ring: Ring) -> None:
    ring.print(record(900, "the boot before"))
    agent = ring.agent()
    poll(agent)
    poll(agent)
    ring.boot("b-2")
    ring.print(record(0, "Linux version", at_s=1.0), record(1, "next", at_s=2.0))
    found = poll(ring.agent())
    assert len(lines(found)) == 2
    assert found[0].v["late_s"] == UPTIME_S - 1.0


def test_the_first_agent_reports_the_last_few_minutes(ring: Ring) -> None:
    ring.print(record(5, "long ago", at_s=UPTIME_S - FIRST_S - 1), record(6, "lately", at_s=UPTIME_S - 60))
    found = poll(ring.agent())
    assert [line[-6:] for line in lines(found)] == ["lately"]
    assert found[0].v["late_s"] == 60.0


def test_a_missing_kernel_log_is_reported_once_and_found_later(ring: Ring) -> None:
    ring.device.unlink()
    agent = ring.agent()
    assert states(poll(agent)) == ["absent"]
    ring.clock.now_s += 60
    assert poll(agent) == []
    ring.print(record(1, "there"))
    ring.clock.now_s += 60
    assert len(lines(poll(agent))) == 1


def test_a_terminal_can_replace_the_ring_buffer(ring: Ring) -> None:
    master, slave = os.openpty()
    try:
        ring.device.unlink()
        ring.device.symlink_to(os.ttyname(slave))
        agent = ring.agent()
        assert poll(agent) == []
        os.write(master, b"4,1,5000000000,-;typed\n")
        found: list[Reading] = []
        deadline_s = time.monotonic() + TIMEOUT_S
        while not found and time.monotonic() < deadline_s:
            found = poll(agent)
        assert [line.strip() for line in lines(found)] == ["4,1,5000000000,-;typed"]
        agent.close()
    finally:
        os.close(master)
        os.close(slave)


def test_the_real_ring(tmp_path: Path) -> None:
    try:
        os.close(os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        pytest.skip(f"/dev/kmsg cannot be opened here: {error.strerror}")
    probe = Kmsg(Tree("/", "kmsg"), tmp_path / "k.json", lambda: 0.0)  # so that no record is too old
    found = poll(probe)
    while probe.more:
        found += poll(probe)
    assert all(line.split(";", 1)[0].count(",") >= 3 for line in lines(found))
    probe.close()
    again = Kmsg(Tree("/", "kmsg"), tmp_path / "k.json", lambda: 0.0)
    news = poll(again)
    again.close()
    assert set(lines(news)).isdisjoint(lines(found))


def test_a_full_disk_loses_no_line(ring: Ring) -> None:
    (ring.root / "cursors").write_text("in the way")
    agent = ring.agent()
    ring.print(record(1, "one"))
    found = poll(agent)
    assert (len(lines(found)), states(found)) == (1, ["no-cursor"])
    ring.print(record(2, "two"))
    assert len(lines(poll(agent))) == 1
    assert poll(agent) == []


@given(st.lists(st.binary(max_size=300), max_size=8))
def test_no_byte_breaks_the_kernel_log(tmp_path_factory: pytest.TempPathFactory, chunks: list[bytes]) -> None:
    ring = Ring(tmp_path_factory.mktemp("ring"))
    agent = ring.agent()
    for chunk in chunks:
        with ring.device.open("ab") as file:
            file.write(chunk)
        assert all(len(line) <= LINE_BYTES_MAX for line in lines(poll(agent)))
    agent.close()


def test_a_failing_device_is_reopened_and_reported_once(ring: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    agent = ring.agent()
    ring.print(record(1, "one"))
    found = poll(agent)
    with monkeypatch.context() as broken:
        broken.setattr(kmsg.os, "read", lambda *_: (_ for _ in ()).throw(OSError(errno.EIO, "I/O error")))
        for _ in range(3):
            found += poll(agent)
            ring.clock.now_s += 60
    ring.print(record(2, "two", at_s=UPTIME_S - 2 * FIRST_S))  # old, but possibly written during the outage
    found += poll(agent)
    assert (states(found), len(lines(found))) == (["failed"], 2)


# ---- log files


class Log:
    """A log file with its writer, on which agents can be restarted."""

    def __init__(self, root: Path) -> None:
        self.root, self.clock = root, Clock()
        (root / "var/log").mkdir(parents=True)
        self.file = root / "var/log/fabric.log"

    def write(self, text: str) -> None:
        with self.file.open("a") as file:
            file.write(text)

    def agent(self) -> LogFile:
        tree = Tree(self.root, "log:/var/log/fabric.log")
        return LogFile(tree, "var/log/fabric.log", "fabric", self.root / "cursors/f.json", self.clock)


@pytest.fixture
def log(tmp_path: Path) -> Log:
    return Log(tmp_path)


def test_a_file_is_followed_from_its_end_by_whole_lines(log: Log) -> None:
    log.write("old\n")
    agent = log.agent()
    assert poll(agent) == []
    log.write("new\nhal")
    found = poll(agent)
    assert (lines(found), found[0].v["source"]) == (["new"], "fabric")
    log.write("f\n")
    assert lines(poll(agent)) == ["half"]


def test_a_file_created_later_is_read_from_the_start(log: Log) -> None:
    agent = log.agent()
    assert states(poll(agent)) == ["absent"]
    assert poll(agent) == []
    log.write("first\n")
    assert lines(poll(agent)) == ["first"]


def test_rotation_loses_no_line_of_a_writer_that_reopens_late(log: Log) -> None:
    log.write("")
    agent = log.agent()
    poll(agent)
    with log.file.open("a") as writer:
        writer.write("a\n")
        writer.flush()
        log.file.rename(log.file.with_suffix(".log.1"))
        assert lines(poll(agent)) == ["a"]  # no new file yet
        log.write("c\n")
        writer.write("b\n")
        writer.flush()
        found = poll(agent)
        assert (lines(found), states(found)) == (["b", "c"], ["rotated"])
        writer.write("late, and without an end")
    poll(agent)
    log.clock.now_s += GRACE_S
    assert lines(poll(agent)) == ["late, and without an end"]
    log.write("d\n")
    assert (lines(poll(agent)), states(poll(agent))) == (["d"], [])


@pytest.mark.parametrize("after", ["x\n", "longer than what was there before\n", ""])
def test_truncation_is_noticed_also_where_the_file_has_grown_again(log: Log, after: str) -> None:
    log.write("begin\n")
    agent = log.agent()
    poll(agent)
    log.write("told before\n")
    poll(agent)
    log.file.write_text(after)
    found = poll(agent)
    assert (lines(found), states(found)) == (after.splitlines(), ["truncated"])
    assert poll(agent) == []


def test_zeros_before_the_first_line_after_a_truncation(log: Log) -> None:
    log.write("begin\n")
    agent = log.agent()
    poll(agent)
    log.file.write_bytes(b"\0" * 6 + b"goes on\n")
    assert lines(poll(agent)) == ["goes on"]


def restarted(log: Log, meanwhile: Callable[[], None]) -> list[Reading]:
    log.write("begin\n")
    agent = log.agent()
    poll(agent)
    log.write("told\n")
    poll(agent)
    agent.close()
    log.write("untold\n")
    meanwhile()
    return poll(log.agent())


def test_a_restarted_agent_resumes_at_its_position(log: Log) -> None:
    assert lines(restarted(log, lambda: None)) == ["untold"]


def test_a_rotation_while_no_agent_ran(log: Log) -> None:
    def rotate() -> None:
        log.file.rename(log.file.with_name("fabric.log-20330401"))
        log.write("fresh\n")

    found = restarted(log, rotate)
    assert (lines(found), states(found)) == (["untold", "fresh"], ["rotated"])


def test_rotations_while_no_agent_ran_and_a_file_that_was_compressed(log: Log) -> None:
    def rotate() -> None:
        now_s = time.time()
        for number, text in enumerate(["second\n", "third\n", "fourth\n", "fresh\n"]):
            old = log.file.with_name(f"fabric.log-2033040{number}")
            log.file.rename(old)
            os.utime(old, (now_s + number, now_s + number))
            log.write(text)
        packed = log.file.with_name("fabric.log-20330402")
        packed.rename(packed.with_name(f"{packed.name}.gz"))
        log.file.with_name("fabric.log.err").write_text("another's\n")

    found = restarted(log, rotate)
    assert lines(found) == ["untold", "second", "fourth", "fresh"]
    assert states(found) == ["rotated", "lost"]


def test_rotations_between_two_polls(log: Log) -> None:
    log.write("")
    agent = log.agent()
    poll(agent)
    count = OLD_MAX + 3
    for number in range(count):  # more old files than are followed
        log.write(f"{number}\n")
        old = log.file.with_name(f"fabric.log.{number}")
        log.file.rename(old)
        os.utime(old, (number + 1, number + 1))
    log.write("fresh\n")
    found = poll(agent)
    assert lines(found) == ["0", *map(str, range(3, count)), "fresh"]
    assert states(found) == ["rotated", "lost"]


def test_late_lines_of_the_rotated_file_are_read_after_a_restart(log: Log) -> None:
    log.write("")
    agent = log.agent()
    poll(agent)
    with log.file.open("a") as writer:
        log.file.rename(log.file.with_name("fabric.log.1"))
        log.write("fresh\n")
        assert lines(poll(agent)) == ["fresh"]
        agent.close()
        writer.write("late\n")
        writer.flush()
        again = log.agent()
        assert lines(poll(again)) == ["late"]
        again.close()


def test_a_rotated_file_that_is_gone_is_reported_as_lost(log: Log) -> None:
    def replace() -> None:
        log.file.rename(log.root / "elsewhere")
        log.write("fresh\n")

    found = restarted(log, replace)
    assert (lines(found), states(found)) == (["fresh"], ["lost"])


def test_a_truncation_while_no_agent_ran(log: Log) -> None:
    found = restarted(log, lambda: log.file.write_text("z\n") and None)
    assert (lines(found), states(found)) == (["z"], ["truncated"])


def test_a_non_regular_file_is_reported_once(log: Log) -> None:
    os.mkfifo(log.file)
    agent = log.agent()
    for _ in range(3):
        assert poll(agent) == []
    assert states(agent.tree.pop_notes()) == ["unreadable"]


def test_the_rest_of_a_line_is_never_treated_as_a_new_line(log: Log) -> None:
    """Otherwise anyone who can write a long line could forge a driver message."""
    log.write("begun before the agent came, ")
    agent = log.agent()
    poll(agent)
    log.write("NVRM: not a line\n")
    long = "x" * logfile.READ_BYTES + "NVRM: neither, " + "y" * logfile.READ_BYTES
    log.write(long)
    found = poll(agent)
    while agent.more:
        found += poll(agent)
    agent.close()
    log.write("NVRM: nor this\nnext\n")
    again = log.agent()
    found += poll(again)
    assert [line[:9] for line in lines(found)] == ["xxxxxxxxx", "next"]
    assert max(map(len, lines(found))) == LINE_BYTES_MAX
    again.close()


@given(st.lists(st.sampled_from(["write", "read", "rotate", "restart"]), max_size=30))
def test_every_line_comes_once_and_in_order(
    tmp_path_factory: pytest.TempPathFactory, steps: list[str]
) -> None:
    log = Log(tmp_path_factory.mktemp("log"))
    log.write("")
    agent = log.agent()
    reported: list[str] = []
    poll(agent)
    count = rotations = 0
    for step in [*steps, "read"]:
        match step:
            case "write":
                count += 1
                log.write(f"line {count}\n")
            case "read":
                reported += lines(poll(agent))
            case "rotate":
                rotations += 1
                log.file.rename(log.file.with_suffix(f".{rotations}"))
                log.write("")
                reported += lines(poll(agent))
            case "restart":
                agent.close()
                agent = log.agent()
    agent.close()
    assert reported == [f"line {i + 1}" for i in range(count)]


@given(st.lists(st.binary(max_size=60), max_size=8))
def test_arbitrary_bytes_are_split_into_the_right_lines(
    tmp_path_factory: pytest.TempPathFactory, chunks: list[bytes]
) -> None:
    log = Log(tmp_path_factory.mktemp("log"))
    log.write("")
    agent = log.agent()
    found = poll(agent)
    for chunk in chunks:
        with log.file.open("ab") as file:
            file.write(chunk)
        found += poll(agent)
    agent.close()
    whole = [line.strip(b"\0\r") for line in b"".join(chunks).split(b"\n")[:-1]]
    assert lines(found) == [line.decode(errors="replace") for line in whole if line]
