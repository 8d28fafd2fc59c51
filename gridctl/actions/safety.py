"""The brakes: freeze and thaw, rearming `auto`, and the second person."""

from typing import TYPE_CHECKING

from gridctl.actions.verb import BLAST, DISRUPTIVE, FLEET, REVERSIBLE, Verb
from gridctl.client import routes
from gridctl.model.display.live import FleetPicture
from gridctl.model.plans import Gate
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.security.team import Approval

if TYPE_CHECKING:
    from gridctl.client.api import Client


def _disarmed(picture: FleetPicture, _: str) -> str:
    return "" if picture.rollout and picture.rollout.state == "disarmed" else "auto has not disarmed itself"


def _with_missed_nodes(done: str, answers: list[dict[str, str]]) -> str:
    lacking = sorted(answer["node"] for answer in answers if answer["answer"] != "ok")
    return (
        f"{done}, but NOT on {', '.join(lacking[:6])}{' and more' if len(lacking) > 6 else ''}"
        if lacking
        else done
    )


def _freezing(verb: str, on: str, text: str, level: str = DISRUPTIVE) -> Verb[list[dict[str, str]]]:
    done = "frozen" if verb == "freeze" else "thawed"
    return Verb(
        verb,
        verb[0],
        on,
        text,
        level,
        f"{verb} {{name}}",
        lambda client, name, gate: getattr(client, verb)(name, gate),
        lambda name, answers: _with_missed_nodes(f"{name}: {done}", answers),
    )


def _answering(verb: str, text: str, level: str) -> Verb[Approval]:
    def call(client: "Client", name: str, gate: Gate) -> Approval:
        from gridctl.client.approvals import answer

        return answer(client, name, verb, gate)

    def unless(picture: FleetPicture, name: str) -> str:
        team = picture.team
        if team is None or (found := team.find(name)) is None:
            return f"{name} does not wait for approval"
        return (
            "another operator must approve it" if (verb, found.who) == ("approve", team.caller.name) else ""
        )

    return Verb(
        verb,
        verb[0],
        "approval",
        text,
        level,
        f"{verb} {{name}}",
        call,
        lambda name, approval: f"{name}: {approval.state}",
        unless,
    )


FREEZE = _freezing("freeze", FLEET, "stop all actions on all nodes; training continues")
THAW = _freezing("thaw", FLEET, "lift the fleet's freeze", BLAST)
REARM: Verb[RolloutStatus] = Verb(
    "rearm",
    "m",
    FLEET,
    "arm auto again after a rollback criterion tripped",
    DISRUPTIVE,
    "policy rearm",
    lambda client, _, gate: client.request(routes.REARM, gate),
    lambda _, status: f"auto is {status.state}",
    _disarmed,
)
APPROVE = _answering("approve", "allow it, as the second person", DISRUPTIVE)
DENY = _answering("deny", "refuse it, or withdraw your own request", REVERSIBLE)

VERBS = (
    _freezing("freeze", "job", "stop all actions on this job; training continues"),
    _freezing("thaw", "job", "lift this job's freeze"),
    FREEZE,
    THAW,
    REARM,
    APPROVE,
    DENY,
)
