"""Decide how often a framework saves for gridctl, and how often its ranks meet to agree on that. Pure."""

from __future__ import annotations

#: Saves take this share of the training time, as long as that gives one every `_USUAL_S_MAX` or more often.
_USUAL_SHARE = 0.002
_USUAL_S_MAX = 1800.0
#: No save is worth more than this share.
_SHARE_MAX = 0.01
#: But a script that saves every second spends as much on that itself, and a resume is exact only from ours.
_BRIEF_S, _BRIEF_SHARE_MAX = 0.1, 0.05
_INTERVAL_S_MIN = 10.0
#: What is assumed until a save has been timed: a slow disk.
_BYTES_PER_S = 200e6
#: A notice waits at most about this long for the ranks' next meeting, which takes some 3 ms on gloo.
_MEETING_S = 3.0
_MEETING_STEPS_MAX = 1000


def interval_s(save_s: float) -> float:
    """Return the time between two saves, given how long one takes."""
    usual_s = min(save_s / _USUAL_SHARE, _USUAL_S_MAX)
    return max(_INTERVAL_S_MIN, usual_s, save_s / _SHARE_MAX)


def expected_save_s(size_bytes: int) -> float:
    """Return how long a save may take before one has been timed."""
    return size_bytes / _BYTES_PER_S


def is_due(setting: str, steps: int, passed_s: float, save_s: float) -> bool:
    """Return whether to save, so many steps and seconds after the last save. `setting` is `SAVE_EVERY`."""
    if setting == "off":
        return False
    if setting.isdecimal():
        return steps >= int(setting)
    return passed_s >= (float(setting[:-1]) if setting else interval_s(save_s))


def may_follow(setting: str, passed_s: float, save_s: float) -> bool:
    """Return whether a save may follow the script's own, so many seconds after the last of gridctl's."""
    share = _BRIEF_SHARE_MAX if save_s < _BRIEF_S else _SHARE_MAX
    return setting != "off" and save_s <= share * passed_s


def steps_to_meeting(setting: str, steps: int, step_s: float, last_gap: int) -> int:
    """Return after how many steps the ranks meet again, so many steps after the last save.

    The gap at most doubles, since the first steps say little about later ones.
    """
    gap = min(int(_MEETING_S / max(step_s, 1e-6)), 2 * last_gap, _MEETING_STEPS_MAX)
    if setting.isdecimal() and int(setting):
        gap = min(gap, int(setting) - steps % int(setting))
    return max(1, gap)
