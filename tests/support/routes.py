"""Spell out the controller's routes."""

import re


def paths_of(route, name="x"):
    """Return the route's path for each of its verbs."""
    verbs = re.search(r"\{(.+)\}", route.path)
    paths = [route.target("NAME", verb) for verb in (verbs[1].split(",") if verbs else [""])]
    return [path.replace("NAME", name) for path in paths]
