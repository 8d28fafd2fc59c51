"""Load the rules for hardware, drivers and tools, their limits, and the NVLink tables."""

from functools import cache

import msgspec

from gridctl.common.package_data import package_text, package_toml
from gridctl.rules.tables import Rule, parse_table

TABLES = ("hardware.tsv", "host.tsv")


class _RegisterRow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    register: int  #: 1-based
    bits: str
    class_: str = msgspec.field(name="class")
    source: str = ""


class _FaultRow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    xid: int
    unit: str  #: its spellings, separated by "/"
    reasons: str  #: "" for any
    statuses: str  #: hexadecimal bits, "" for any
    bucket: str  #: reset, ignore or follow_154
    look: str
    source: str


class _SwitchRow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    sxid: int
    rule: str
    whatever_word: str  #: "yes": applies even if the line says Non-fatal


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """All hardware rules, limits and NVLink tables."""

    rules: dict[str, Rule]
    limits: dict[str, dict[str, float | list[str]]]
    registers: dict[tuple[int, int], str]  #: (register, bit) of Xid 74 -> class
    faults: tuple[_FaultRow, ...]
    switches: dict[int, _SwitchRow]

    def limit(self, section: str, name: str) -> float:
        """Return a number from hardware.toml."""
        value = self.limits[section][name]
        assert not isinstance(value, list), f"{section}.{name} is a list"
        return value

    def words(self, section: str, name: str) -> list[str]:
        """Return a list from hardware.toml."""
        value = self.limits[section][name]
        assert isinstance(value, list), f"{section}.{name} is a number"
        return value


@cache
def hardware() -> Hardware:
    """Return the hardware rules that ship with gridctl."""
    tables = {
        name: package_text(f"rules/{name}")
        for name in (*TABLES, "nvlink_registers.tsv", "nvlink_faults.tsv", "sxid.tsv")
    }
    registers = {
        (row.register, int(bit)): row.class_
        for row in parse_table(tables["nvlink_registers.tsv"], _RegisterRow, "nvlink_registers.tsv")
        for bit in row.bits.split()
    }
    switches = parse_table(tables["sxid.tsv"], _SwitchRow, "sxid.tsv")
    return Hardware(
        rules={row.rule: row for name in TABLES for row in parse_table(tables[name], Rule, name)},
        limits=package_toml("rules/hardware.toml", dict[str, dict[str, float | list[str]]]),
        registers=registers,
        faults=tuple(parse_table(tables["nvlink_faults.tsv"], _FaultRow, "nvlink_faults.tsv")),
        switches={row.sxid: row for row in switches},
    )
