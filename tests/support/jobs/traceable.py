"""Importing this lets any process of the same user read this one's stacks, also where Yama forbids that."""

import ctypes
import os

_PR_SET_PTRACER, _ANY = 0x59616D61, ctypes.c_ulong(-1)


def _allow():
    ctypes.CDLL(None).prctl(_PR_SET_PTRACER, _ANY, 0, 0, 0)


_allow()
os.register_at_fork(after_in_child=_allow)
