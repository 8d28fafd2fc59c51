"""The titles of incidents: what happened and where, in plain words. Scripts use the incident's `kind`."""

from gridctl.model.incident_kinds import KINDS

WORDS = {name: kind.title for name, kind in KINDS.items() if kind.title}


def title_of(kind: str, place: str, device: str = "node") -> str:
    """Return a title. `place` is a node, "job NAME" or such as "3 nodes"; `device` is as in a finding."""
    where = place if device == "node" else f"{device.replace('gpu:', 'GPU ', 1)} of {place}"
    words = WORDS.get(kind)
    if words is None:  # a site's own rule
        return f"{kind.replace('_', ' ')} on {where}"
    gpu = where if device.startswith("gpu:") else f"a GPU ({device}) of {place}".replace(" (node)", "", 1)
    return (words if "{" in words else f"{words} on {{}}").format(where, gpu=gpu)
