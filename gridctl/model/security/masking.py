"""Take the names of other tenants, their jobs and their nodes out of sentences, such as refusals."""

import re
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from gridagent.wire import SpareStatus
from gridctl.model.fleet import Node
from gridctl.model.security.tenants import UNKNOWN

HIDDEN = "[hidden]"
#: In place of an error that quotes a file of the site.
CONFIG_HIDDEN = "a file of the controller has an error: ask an admin to fix it"
#: In place of the grounds of a recommendation, which quote the size and the errors of a node's jobs.
GROUNDS_HIDDEN = {
    "why": ["the reasons are hidden: they may concern another tenant's job"],
    "alternatives": [],
}
_WORD = re.compile(r"[A-Za-z0-9_.:-]+")


class JournaledNames(Protocol):
    """What the journal says of names, for one tenant."""

    def knows_node(self, name: str) -> bool:
        """Return whether the node's facts are journaled."""

    def is_foreign(self, word: str) -> bool:
        """Return whether a word names only another tenant, or a job or node of somebody else."""


def tenant_of_spare(spare: SpareStatus) -> str:
    """Return the only tenant that may see a spare; "" if all may."""
    if spare.following and not spare.tenant:  # it has the state of somebody's rank
        return UNKNOWN
    return spare.tenant


def sees_node(node: Node, tenant: str) -> bool:
    """Return whether a node is the tenant's, is shared, or runs one of its ranks."""
    ranks = node.status.ranks + node.missed if node.status else node.missed
    return node.tenant in ("", tenant) or any(rank.protection.tenant == tenant for rank in ranks)


def foreign_names(nodes: Mapping[str, Node], tenant: str, journaled: JournaledNames) -> Callable[[str], bool]:
    """Return the test for the words that are masked in all that a tenant is shown or sent."""
    running = foreign_jobs(nodes, tenant)  # the journal learns of a job a moment later

    def is_foreign(word: str) -> bool:
        if word in nodes and sees_node(nodes[word], tenant):
            return False
        # The journal has no facts of a node that has never answered.
        is_new_node = word in nodes and not journaled.knows_node(word)
        return word in running or is_new_node or journaled.is_foreign(word)

    return is_foreign


def foreign_jobs(nodes: Mapping[str, Node], tenant: str) -> set[str]:
    """Return the names that stand only for jobs of other tenants."""
    own: set[str] = set()
    others: set[str] = set()
    for node in nodes.values():
        for rank in node.status.ranks + node.missed if node.status else ():
            (own if rank.protection.tenant == tenant else others).add(rank.job)
    return others - own - nodes.keys()


def masked(value: Any, is_foreign: Callable[[str], bool]) -> Any:
    """Return JSON data without foreign names in its sentences.

    A single word stays, or a job called "open" would garble everybody else's data. So does a typed `reason`.
    """
    if isinstance(value, str):
        return _WORD.sub(lambda found: _word(found[0], is_foreign), value) if " " in value else value
    if isinstance(value, list | tuple):
        return [masked(item, is_foreign) for item in value]
    if isinstance(value, dict):
        return {key: item if key == "reason" else masked(item, is_foreign) for key, item in value.items()}
    return value


def _word(word: str, is_foreign: Callable[[str], bool]) -> str:
    for end in range(len(word), len(word.rstrip(".:")) - 1, -1):  # a name may itself end in punctuation
        if end and is_foreign(word[:end]):
            return HIDDEN + word[end:]
    return word
