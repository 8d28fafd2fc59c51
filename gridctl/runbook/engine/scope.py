"""The nodes that an action involves: only they are polled and asked for the lease. Pure."""

from collections.abc import Iterable, Mapping

import msgspec

from gridctl.model.fleet import ACTIVE_STATES, Node, jobs
from gridctl.model.fleet import jobs_on as jobs_on
from gridctl.model.plans import Plan


class Scope(msgspec.Struct, frozen=True):
    """What a lease covers. An agent decides alone who acts on its node; a job's nodes vote on the job."""

    nodes: frozenset[str]
    voters: frozenset[str] = frozenset()  #: those of `nodes` that run the job

    @classmethod
    def of_nodes(cls, names: Iterable[str]) -> "Scope":
        """Return the scope of an action on these nodes, and on no job."""
        return cls(frozenset(names))

    @classmethod
    def of_job(cls, names: Iterable[str]) -> "Scope":
        """Return the scope of an action on the job that runs on these nodes."""
        voters = frozenset(names)
        return cls(voters, voters)


def scope_of(plan: Plan, nodes: Mapping[str, Node]) -> Scope:
    """Return the nodes that the plan calls and, if it commands processes, all nodes of their job."""
    voters = {member.node for member in plan.members if member.role != "target"}
    voters |= {move.origin for move in plan.moves if move.origin}
    if plan.members and not plan.moves:  # its members may be only a part of the job
        for job in jobs(nodes[name] for name in job_nodes({plan.job}, nodes)):
            if job.name == plan.job and any(rank.state in ACTIVE_STATES for rank in job.ranks):
                voters |= {rank.node for rank in job.ranks}
    called = {call.node for step in plan.steps for call in (*step.calls, *step.inverse)}
    return Scope(frozenset(voters | called | plan.nodes), frozenset(voters))


def job_nodes(names: set[str], nodes: Mapping[str, Node]) -> set[str]:
    """Return the nodes that are known to have a process of one of these jobs."""
    return {name for name, node in nodes.items() if names & jobs_on(node)}
