"""`python -m ARGS` in a fork of a process with clock.c. It first moves its clock by its CLOCK_OFFSET_S."""

import ctypes
import os
import runpy
import sys

if __name__ == "__main__":
    ctypes.CDLL(None).read_offset()
    sys.argv, sys.path[0] = sys.argv[1:], os.getcwd()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
