"""A node's verdict, findings and holds, stored so that they survive a restart of the controller."""

import msgspec

from gridctl.model.health.findings import Finding


class Standing(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's findings and holds, whose records may be too old to be read again."""

    boot: str = ""
    verdict: str = "healthy"
    findings: list[Finding] = []
    holds: dict[str, str] = {}
    decided: bool = False
    spare: bool = False
