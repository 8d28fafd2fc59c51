"""The JSON Schema of what `-o json` prints."""

from typing import Any

import msgspec

#: Within a version, keys are only added: none is removed, renamed or given another type.
VERSION = 1


def kinds() -> dict[str, Any]:
    """Return the type of each described command's output."""
    from gridctl.control.hosted.checks import Check
    from gridctl.control.hosted.settings import Setting
    from gridctl.model.cluster.fabric import Fabric
    from gridctl.model.fleet import Job, Node, Spare
    from gridctl.model.plans import Plan
    from gridctl.model.runs import Incident, Run
    from gridctl.model.security.attestation import Attestation

    return {
        **dict.fromkeys(("nodes", "cordon", "uncordon"), list[Node]),
        **dict.fromkeys(("swap plan", "reset plan", "recover rank", "recover node"), Plan),
        **dict.fromkeys(
            ("swap now", "swap apply", "reset apply", "recover apply", "run show", "run attach"), Run
        ),
        **dict.fromkeys(("doctor", "config validate"), list[Check]),
        **dict.fromkeys(("attest status", "attest verify"), list[Attestation]),
        **dict.fromkeys(("fabric paths", "fabric check"), Fabric),
        "jobs": list[Job],
        "spares": list[Spare],
        "incidents": list[Incident],
        "incident show": Incident,
        "run list": list[Run],
        "config show": list[Setting],
    }


def schema() -> dict[str, Any]:
    """Return a schema with a property for each command."""
    schemas, definitions = msgspec.json.schema_components(kinds().values())
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$id": f"urn:gridctl:output:{VERSION}",
        "properties": dict(zip(kinds(), schemas, strict=True)),
        "$defs": definitions,
    }
