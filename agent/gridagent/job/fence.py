"""Tell whether a running rank may have a successor, whose checkpoints it could overwrite. Pure.

Peers on other nodes vouch for a rank. A node with all ranks has none, and two other witnesses instead: the
spares, which ask its runners each second, and the job's folder, which its launcher reads. Either suffices.
"""

from collections.abc import Sequence
from typing import NamedTuple

from gridagent.runner.peers import Contact, View
from gridagent.wire.runner import FENCE_S, FolderNews


class Standing(NamedTuple):
    """What the witnesses say."""

    is_replaced: bool = False
    unheard: str = ""  #: who has not vouched for too long, in words
    is_vouched_for: bool = False  #: a suspended rank may go on
    waits_for_folder: bool = False  #: that has no limit, as a wait for storage under torchrun has none


def standing(
    own: View, contacts: Sequence[Contact], news: FolderNews | None, now_s: float, *, is_at_home: bool
) -> Standing:
    """`news` is None outside `gridctl launch`. `is_at_home`: this node has all ranks."""
    ahead = [contact for contact in contacts if contact.is_ahead(own)]
    if (news and news.attempt > own.attempt) or any(now_s - one.vouched_s > FENCE_S for one in ahead):
        return Standing(is_replaced=True)
    if lapsed := next((contact for contact in contacts if contact.has_lapsed(now_s)), None):
        return Standing(unheard=lapsed.peer.node)
    has_lost_spares = own.has_lost_spares or any(one.view and one.view.has_lost_spares for one in contacts)
    if is_at_home and has_lost_spares and news and now_s - news.heard_s > FENCE_S:
        return Standing(unheard="its spares and its folder", waits_for_folder=True)
    # A new peer may be the successor itself.
    are_all_asked = all(contact.view or contact.silent_unix_s for contact in contacts)
    return Standing(is_vouched_for=are_all_asked and not ahead)
