"""Print a request for each route of the gridctl that Python finds, as SERVER METHOD PATH."""

import itertools
import re
from pathlib import Path
from unittest import mock

import gridctl
from gridagent import api
from gridctl.control.api import server

#: They are added only once a port is open.
LISTENING = (
    "controller POST /v1/listen",
    "join GET /v1/ca",
    "join POST /v1/join",
    "join POST /v1/renew",
)


def choices(segment):
    name, _, pattern = segment[1:-1].partition(":")
    if re.fullmatch("[a-z|-]+", pattern):
        return pattern.split("|")
    return [{"path": "PATH", "job": "1"}.get(name, "ID")]


def paths(template):
    if (
        template == "/v1/view/{what}"
    ):  # up to dbd376b4: its handler knows the names, and the docs promise them
        docs = (Path(gridctl.__file__).parents[1] / "docs/api.md").read_text()
        template = "/v1/view/{what:" + re.search("/v1/view/{(.*?)}", docs)[1].replace(",", "|") + "}"
    parts = [choices(part) if part.startswith("{") else [part] for part in template.split("/")]
    return map("/".join, itertools.product(*parts))


def routes():
    with mock.patch.object(api.web.Application, "add_routes") as added:
        api.Service(mock.MagicMock()).application()
    controller = server.Service(mock.MagicMock(), mock.MagicMock())
    served = controller.handlers if hasattr(controller, "handlers") else controller.routes
    for name, table in (("controller", served), ("agent", added.call_args.args[0])):
        for route in table:
            yield from (
                f"{name} {route.method} {path}" for path in paths(getattr(route, "pattern", route.path))
            )
    yield from LISTENING


if __name__ == "__main__":
    print(*sorted(set(routes())), sep="\n")
