"""Parse the details of NVLink errors: Xid 74, Xid 144 to 150, and NVSwitch errors (SXid).

Forms as in NVIDIA's Xid documentation (docs.nvidia.com/deploy/xid-errors), whose sheet for 144 to 150 gives
the layout before and since driver branch R575, and as printed by the NVSwitch driver and into the log of the
fabric manager. What the values mean is policy and not decided here.
"""

import re

import msgspec

from gridagent.common.signals.nvidia import canonical_pci

_REGISTERS = re.compile(r"\blink\s{1,4}(?P<link>[0-9]{1,3})\s{0,4}\((?P<registers>[0-9A-Fa-fx, ]{1,160})\)")
_FAULT = re.compile(
    r"(?P<unit>[A-Z][A-Za-z0-9_/]{2,60}(?: Degraded)?)\s{1,16}(?P<word>Fatal|Non-?fatal)\b"
    r"(?:\s{1,16}XC ?(?P<cross>[0-9]{1,2}))?(?:\s{1,16}i ?[0-9]{1,2})?"
    r"(?:\s{1,16}Link\s{1,16}(?P<link>-?[0-9]{1,3}))?(?:\s{0,16}[(\[](?P<words>[0-9A-Fa-fx, ]{1,160}))?",
    re.IGNORECASE,
)
_SXID = re.compile(
    r"nvidia-nvswitch(?P<switch>[0-9]{1,3}): SXid \((?:PCI:)?(?P<pci>[0-9A-Fa-f:.]{7,20})\): "
    r"(?P<sxid>[0-9]{1,6}), (?P<rest>.{0,400})",
    re.DOTALL,
)
#: fabricmanager.log. The driver reports the same SXids, if the kernel log is available.
_MANAGER = re.compile(
    r"(?:\[[A-Z][a-z]{2} [0-9]{2} [0-9]{4} [0-9:]{8}\] )?\[[A-Z]{4,8}\] (?:\[tid [0-9]{1,10}\] )?"
    r"detected NVSwitch "
    r"(?P<word>non-fatal|fatal) error (?P<sxid>[0-9]{1,6}) on .{1,40}? pci bus id "
    r"(?P<pci>[0-9A-Fa-f:.]{7,20})(?: physical id (?P<switch>[0-9]{1,3}))?(?: port (?P<link>[0-9]{1,3}))?"
)
_HEADLINE = re.compile(r"(?P<word>Fatal|Non-?fatal),? *(?:Link (?P<link>-?[0-9]{1,3}) ?)?", re.IGNORECASE)
_SEVERITY = re.compile(r"Severity (?P<severity>[0-9]{1,3})\b")


class LinkRegisters(msgspec.Struct, frozen=True, kw_only=True):
    """The link and registers, from the first one on, of an Xid 74."""

    link: int
    registers: list[int]


class LinkFault(msgspec.Struct, frozen=True, kw_only=True):
    """The details of an Xid 144 to 150. `link` is None for the whole device (-1) or if none is given."""

    unit: str
    fatal: bool
    link: int | None = None
    words: list[int] = []  #: interrupt information, error status, debug data

    @property
    def reason(self) -> int:
        """Why the link went down, bits 20 to 25 of the interrupt information."""
        return (self.words[0] >> 20) & 0x3F if self.words else 0

    @property
    def status(self) -> int:
        """The error status; 0 if it is not given."""
        return self.words[1] if len(self.words) > 1 else 0


class SwitchError(msgspec.Struct, frozen=True, kw_only=True):
    """A line about an SXid. `fatal` is None for lines that only dump registers."""

    pci: str
    switch: int
    sxid: int
    fatal: bool | None
    link: int | None = None
    text: str = ""


def registers(text: str) -> LinkRegisters | None:
    """Parse the registers in the text of an Xid 74; return None if it has none."""
    match = _REGISTERS.search(text[:400])
    if match is None:
        return None
    return LinkRegisters(link=int(match["link"]), registers=_words(match["registers"]))


def link_fault(text: str) -> LinkFault | None:
    """Parse the text of an Xid 144 to 150; return None if it has another format."""
    match = _FAULT.match(text[:400])
    if match is None:
        return None
    link = int(match["link"]) if match["link"] else -1
    return LinkFault(
        unit=match["unit"],
        fatal=match["word"].lower() == "fatal",
        link=link if link >= 0 else None,
        words=_words(match["words"] or ""),
    )


def switch_error(message: str) -> SwitchError | None:
    """Parse an SXid message of the NVSwitch driver or the fabric manager; return None for any other."""
    match = _SXID.match(message)
    if match is None:
        return _fabric_manager_error(message)
    fatal, link = None, None
    if headline := _HEADLINE.match(match["rest"]):
        fatal = headline["word"].lower() == "fatal"
        link = int(headline["link"]) if headline["link"] else None
    elif severity := _SEVERITY.match(match["rest"]):
        fatal = True if int(severity["severity"]) > 0 else None
    return SwitchError(
        pci=canonical_pci(match["pci"]),
        switch=int(match["switch"]),
        sxid=int(match["sxid"]),
        fatal=fatal,
        link=link,
        text=match["rest"].strip(),
    )


def _fabric_manager_error(message: str) -> SwitchError | None:
    match = _MANAGER.match(message)
    if match is None:
        return None
    return SwitchError(
        pci=canonical_pci(match["pci"]),
        switch=int(match["switch"] or 0),
        sxid=int(match["sxid"]),
        fatal=match["word"] == "fatal",
        link=int(match["link"]) if match["link"] else None,
        text=match["word"],
    )


def _words(text: str) -> list[int]:
    values = []
    for word in re.split(r"[, ]{1,8}", text.strip()):
        digits = word.removeprefix("0x")
        if re.fullmatch(r"[0-9A-Fa-f]{1,16}", digits):
            values.append(int(digits, 16))
    return values
