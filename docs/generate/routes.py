"""docs/reference/routes.md, from the controller's declarations and the agent's table of routes."""

import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from types import NoneType
from typing import Any
from unittest import mock

from gridagent.node import api
from gridagent.node.ops.dispatcher import LEASE_FREE, READ_ONLY
from gridagent.node.ops.freeze import STILL_ALLOWED
from gridctl.client import routes
from gridctl.control.api import hosted
from gridctl.control.api.limited.guard import RULES
from gridctl.control.api.server import BODY_BYTES_MAX

#: By the name of the agent's handler.
_AGENT = {
    "status": "Returns `NodeStatus`.",
    "stream": "Streams a `StreamRecord` a line `?after=SEQ`, or [batches](#the-stream-in-batches).",
    "devices": "Returns `DeviceReport`: recent readings, Xids and processes.",
    "launch": "Returns the `LaunchSpec` of `?job=J&rank=R`.",
    "output": "`OutputQuery` to `OutputSegment`s: a rank's output, redacted.",
    "lease": "`LeaseRequest` to `LeaseReply`.",
    "freeze": "`FreezeRequest` to `FreezeReply`. It applies at once, even with a full disk.",
    "submit": "`OpRequest` to `OpStatus`, once the [operation](#rules-for-operations) ends.",
    "op": "Returns `OpStatus`, after at most `?wait_s=N`.",
    "evidence": "Returns up to 4 MiB of an archive from `?offset=N`; nothing at its end.",
    "meet": "`MeetCall` to `MeetReply`.",
    "introduce": "`Introduction` to the reachable nodes. Connections stay open for `/v1/meet`.",
    "slot": "Keeps a `SlotPart`, or a slot for a rank to load, from the node that `snapshot.expect` named.",
    "snapshot": "Stores a snapshot, or one part of it, from the node that `snapshot.expect` named.",
    "holdings": "Returns the `Holdings` of `?job=J`.",
    "items": "Returns the `Item`s of a checkpoint's manifest.",
    "get_checkpoint_file": "Returns an encrypted file, or a folder's listing.",
    "put_checkpoint_file": "Stores an encrypted file of the node that `checkpoint.expect` named.",
    "hook": "Only for the node itself. Returns `NodeStatus`, and adds a note to the stream.",
    "tpm": "`TpmRequest` to `TpmIdentity`; `Credential` to `Activated`; `QuoteRequest` to `Quote`.",
    "gone": "`Inquiry` to a `Gone` for each process or key that the node confirms to be gone.",
    "probe": "Returns `rtt_us` to `?node=N&host=H&port=P`, and adds a `probe` record to the stream.",
    "probe_paths": "`PathProbe` to `PathReading`s.",
    "sink": "Any bytes to `Arrival`.",
    "plan_setup": "`SetupRequest` to the `Setup` that the operation `fabric.setup` would carry out.",
    "controllers": "Stores the URLs at which the node can renew its certificate.",
    "get_crl": "Returns the revocation lists as PEM.",
    "crl": "Stores newer revocation lists.",
    "metrics": "Returns Prometheus text, or OpenMetrics on request.",
}

_PAGE = """\
# HTTP routes

This page is generated from the declarations of the routes. To list the nodes on the controller's machine:

    curl --unix-socket ~/.local/state/gridctl/controller.sock http://controller/v1/view/nodes

With `--listen`, the same routes are served over HTTPS to [people](../security/people-and-tenants.md) with a
certificate:

    cd ~/.config/gridctl/contexts/prod/trust
    curl --cacert ca.crt --cert operator.crt --key operator.key https://HOST:PORT/v1/view/nodes

## Authentication

* The socket has mode 0600. Whoever can open it is the home's owner, an admin.
* HTTPS uses mutual TLS 1.3. Revocation is checked on every request, and while a stream lasts.
* The certificate's name replaces every `who` in a body.
* A call that relies on a second person's approval names it in the header `Gridctl-Approval`.
* The HTTPS port also serves `GET /v1/ca`, `POST /v1/join`, which needs a one-time token, and
  `POST /v1/renew`, which needs a node's or an invited person's certificate.

## Errors

An error is a JSON object with a `code` for programs and a `text` for people. A refused plan has `blockers`.

| Status | Code | Meaning |
|---|---|---|
| 403 | `forbidden` | The role is too low, the route is closed to tenants, or the certificate is not valid. |
| 404 | `unknown-...` | There is no such node, job, run or the like, or it is another tenant's. |
| 404, 405, 413 | `bad-request` | There is no such route, or the body is larger than {body_mib} MiB. |
| 409 | `bad-request` | The body or a parameter is malformed. |
| 409 | `needs-approval` | The call needs a second person, or the approval does not cover it. |
| 409 | `not-leader` | A standby did nothing. Repeat the call at the URL under `leader`. |
| 409 | any other | The controller refuses, for the reason in `text`. |
| 500 | `config`, `failed`, `internal` | A configuration file is wrong, an action failed, or there is a bug. |

## The controller's routes

*Role* is the lowest that may call the route. A standby serves a viewer's routes, except those marked
"leader". *Tenants* says whether people who are limited to a tenant may call it; they get only their part.
Bodies and answers are JSON; `gridctl/client/routes.py` imports their types. A stream is endless, with one
JSON value a line.

| Route | Role | Tenants | Body | Answer | Purpose |
|---|---|---|---|---|---|
{controller}

## Hosted calls

These run a function on the controller's machine, for a command on another. The body holds its arguments as a
JSON object, even with GET. Each line of the answer is `[KIND, CONTENT]`.

| Route | Role | Tenants | Purpose |
|---|---|---|---|
{hosted}

## The agent's routes

An agent serves HTTPS with mutual TLS to the roles listed, and not to people who are limited to a tenant.
The types are in `gridagent.wire`. Every error is a `Refusal`. The code `starting` is temporary, so retry: a
restarted agent is still waiting for its sessions, or does not yet know the handover named in `/v1/meet`.

| Route | Roles | Purpose |
|---|---|---|
{agent}

### The stream in batches

With `Accept: {batches}`, each line of `/v1/stream` is a `wire.batches.Batch`.
A sample then holds only the metrics that have changed, and every 2 s a batch has the changed fields of
`NodeStatus`.

| Parameter | Meaning |
|---|---|
| `hold_s` | Beats and routine samples may wait this long, 2 s at most. All else is sent at once. |
| `thin_until` | Up to this `seq`, leave out beats, routine samples and the steps of all ranks but 0. |

A sample is routine unless it has a new metric, a metric's first change in 5 minutes, or the change after it.

### Rules for operations

* An operation on a job needs a live lease. A fence number below the highest seen is refused.
* One run at a time holds a node, from its first `handover.*` or `node.reset` until its `handover.release`,
  `handover.retire`, `handover.abort` or `run.end` completes, or until 15 minutes of inactivity.
* `handover.retire` refuses (`not-taken`) to end a spare that is parked or belongs to another handover.
* These need no lease, and are allowed during another run: {lease_free}.
* These are allowed during a freeze: {unfrozen}.
"""


def page() -> str:
    """Return the page as Markdown."""
    return _PAGE.format(
        body_mib=BODY_BYTES_MAX >> 20,
        batches=api.CONTENT_TYPE,
        controller="\n".join(_controller_rows()),
        hosted="\n".join(_hosted_rows()),
        agent="\n".join(_agent_rows()),
        lease_free=", ".join(f"`{kind}`" for kind in sorted(LEASE_FREE)),
        unfrozen=", ".join(f"`{kind}`" for kind in sorted(READ_ONLY | STILL_ALLOWED)),
    )


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def _access(route: routes.Route[Any, Any]) -> tuple[str, str, str]:
    return (
        f"`{route.method} {route.path}`",
        route.role + (", leader" if route.leader else ""),
        "yes" if route in RULES else "",
    )


def _type(kind: Any) -> str:
    name = kind.__name__ if isinstance(kind, type) else re.sub(r"\w+\.", "", str(kind))
    return "" if kind is NoneType else f"`{name}`"


def _controller_rows() -> Iterator[str]:
    for route in vars(routes).values():
        if isinstance(route, routes.Route):
            yield _row(*_access(route), _type(route.body), _type(route.answer), route.summary)


def _hosted_rows() -> Iterator[str]:
    for name, route in hosted.ROUTES.items():
        module, _, function = name.partition(".")
        text = getattr(import_module(f"gridctl.control.hosted.{module}"), function).__doc__
        yield _row(*_access(route), re.split(r"(?<=\.)\s", text)[0])


def _agent_rows() -> Iterator[str]:
    with mock.patch.object(api.web.Application, "add_routes") as added:
        api.Service(mock.MagicMock()).application()
    for route in added.call_args.args[0]:
        path = re.sub(r"\{\w+:([a-z|]+)\}", lambda found: f"<{found[1].replace('|', ',')}>", route.path)
        path = re.sub(r"\{(\w+)[^/]*", lambda found: found[1].upper(), path).translate(
            str.maketrans("<>", "{}")
        )
        bound = inspect.getclosurevars(route.handler).nonlocals
        purpose = _AGENT[bound["endpoint"].__name__.lstrip("_")]
        yield _row(f"`{route.method} {path}`", ", ".join(bound["roles"]), purpose)
