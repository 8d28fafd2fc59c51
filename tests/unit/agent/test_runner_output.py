"""A runner passes its child's output on in whole lines, though unbuffered Python writes them in pieces."""

import os
import threading

from gridagent.runner.output import read_lines


def test_a_line_that_comes_in_pieces_is_read_whole():
    reader, writer = os.pipe()
    os.write(writer, b"ValueError")
    threading.Timer(0.05, os.write, (writer, b": bad batch\n")).start()
    assert read_lines(reader, wait_s=120) == b"ValueError: bad batch\n"
    os.write(writer, b"last words")
    os.close(writer)
    assert [read_lines(reader, wait_s=120) for _ in range(2)] == [b"last words", b""]
    os.close(reader)


def test_a_progress_bar_is_not_held_back():
    reader, writer = os.pipe()
    os.write(writer, b"\r10%")
    assert read_lines(reader, wait_s=0.01) == b"\r10%"
    os.close(reader)
    os.close(writer)
