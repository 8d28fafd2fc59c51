"""Lay out what a vendor needs to repair a node: serial numbers, errors and evidence. Pure.

It leaves out the incident's job, people and costs, because the ticket leaves the site.
"""

import datetime
from collections.abc import Iterator

import msgspec

from gridctl.history.report.document import Block, Clock, Document, Items, Raw, Section, Table, Text
from gridctl.history.report.facts import Archive, Earlier, Evidence, Facts, IncidentReport
from gridctl.model.health.actions import RECOVER

_IDENTIFIERS = ("name", "serial", "uuid", "pci")


class Ticket(msgspec.Struct, frozen=True, kw_only=True):
    """The data of a ticket, as `-f json` prints it."""

    incident: str
    node: str
    hardware: Facts
    errors: list[Evidence]
    archives: list[Archive]  #: those that were collected
    earlier: list[Earlier]


def ticket(report: IncidentReport) -> Ticket:
    """Return the part of a report that is about its node."""
    return Ticket(
        incident=report.incident.id,
        node=report.incident.node,
        hardware=report.node,
        # The findings of a dead rank or a stalled job are about the job.
        errors=[found for found in report.evidence if found.action != RECOVER and found.layer != "progress"],
        archives=[
            msgspec.structs.replace(archive, who="", text="")
            for archive in report.archives
            if archive.state == "collected"
        ],
        earlier=report.earlier,
    )


def document(found: Ticket, zone: datetime.tzinfo | None) -> Document:
    """Lay out a ticket."""
    clock = Clock(zone)
    earlier = [[clock.format(one.opened_unix_s), one.kind] for one in found.earlier]
    sections = [
        Section("Hardware", [*_hardware(found)]),
        Section("Errors", [*_errors(found, clock)]),
        Section("Evidence", [_archives(found)]),
    ]
    if earlier:
        sections.append(Section("Earlier incidents of the node", [Table(["time", "kind"], earlier)]))
    return Document(f"Repair of {found.node} (incident {found.incident})", sections)


def _hardware(found: Ticket) -> Iterator[Block]:
    node = found.hardware
    facts = (
        ("node", found.node),
        ("serial number", node.serial),
        ("rack", node.rack),
        ("GPU", node.gpu_model),
        ("driver", node.driver),
    )
    yield Table([], [(name, text or "unknown") for name, text in facts])
    rows = [
        [device, *(about.get(name, "") for name in _IDENTIFIERS)]
        for device, about in sorted(node.devices.items())
    ]
    if rows:
        yield Table(["device", "model", "serial number", "UUID", "PCI address"], rows)
    else:
        yield Text("No device of this node has reported a serial number.")


def _errors(found: Ticket, clock: Clock) -> Iterator[Block]:
    if not found.errors:
        yield Text("The incident records no error of the node.")
    for error in found.errors:
        yield Text(f"{clock.format(error.t_unix_s)}: {error.kind} on {error.device}, {error.severity}")
        yield Raw([*error.lines, *error.raw])


def _archives(found: Ticket) -> Block:
    if not found.archives:
        return Items(
            [("None was collected. Collect it before a reboot", f"gridctl collect {found.incident}")]
        )
    return Table(["file", "SHA-256"], [[archive.file, archive.sha256] for archive in found.archives])
