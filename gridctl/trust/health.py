"""Warnings about clocks, versions and attestation, for `gridctl doctor` and the status line."""

from collections.abc import Mapping

from gridctl.trust.certificates import BACKDATE_S

#: With less skew than this, events on two machines still appear in the right order to a reader.
SKEW_WARN_S = 2.0


def skew_warning(local_unix_s: float, remote_unix_s: float) -> str | None:
    """Return a warning if two clocks, read at the same moment, differ by more than 2 s; else None.

    A handover does not use the wall clock; certificates, token expiry and timelines do.
    """
    skew_s = remote_unix_s - local_unix_s
    if abs(skew_s) <= SKEW_WARN_S:
        return None
    text = f"clock is {abs(skew_s):.1f} s {'ahead of' if skew_s > 0 else 'behind'} this machine's"
    if abs(skew_s) > BACKDATE_S:
        return f"{text}: certificates may be refused; set the time (NTP) before anything else"
    return f"{text}: timelines are off by that much; check NTP"


def version_warnings(local: str, remote: Mapping[str, str]) -> list[str]:
    """Return a warning for each node in `remote` (name -> version) whose version differs from `local`."""
    return [
        f"node {node} runs gridagent {version}, this gridctl is {local}: install the same version on both"
        for node, version in sorted(remote.items())
        if version != local
    ]
