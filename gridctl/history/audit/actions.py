"""Who did what: actions of people and programs, confirmations, and every handover of a rank's state."""

import json
from typing import Any

import msgspec

from gridctl.history.query.reader import History


class ActionFilter(msgspec.Struct, frozen=True, kw_only=True):
    """A filter for actions; an empty field matches all."""

    actor: str = ""
    node: str = ""
    incident: str = ""
    what: str = ""
    since_unix_s: float | None = None
    until_unix_s: float | None = None


#: A handover is one row: who confirmed it, the source and targets of the state, and its digests.
_ACTIONS = """
    SELECT seq, t_unix_s, what, coalesce(who, actor) AS who, coalesce(a.node, i.node) AS node,
           NULL::VARCHAR[] AS to_nodes, incident, run, a.state,
           coalesce(text, nullif(concat_ws(': ', nullif(value, ''), reason), '')) AS text,
           NULL::JSON AS digests, NULL::JSON AS key_ids, NULL::VARCHAR[] AS attestation,
           NULL::BIGINT AS state_bytes
    FROM audit a LEFT JOIN incident_states i USING (incident)
    UNION ALL BY NAME
    SELECT seq, recorded_unix_s AS t_unix_s, who, node, incident,
           CASE WHEN merged_into <> '' THEN 'merge' WHEN state = 'open' THEN 'reopen' ELSE 'close' END
               AS what,
           concat_ws(': ', verdict, merged_into, reason) AS text
    FROM row_incidents WHERE who <> '' AND reason <> ''
    UNION ALL BY NAME
    SELECT g.seq, g.t_unix_s, 'confirm' AS what, g.who, p.node, g.incident, g.run, NULL AS state,
           'plan ' || g.plan || ': ' || g.reason AS text
    FROM gates g LEFT JOIN plans p USING (plan)
    UNION ALL BY NAME
    SELECT coalesce(h.t_boundary_unix_s, h.started_unix_s) AS t_unix_s, 'handover' AS what,
           coalesce(g.who, h.who) AS who, h.node, h.targets AS to_nodes, h.incident, h.run,
           coalesce(h.outcome, h.state) AS state,
           concat('ranks ', array_to_string(h.ranks_moved, ' '), ' of ', h.job, ' to ',
                  array_to_string(h.targets, ' '),
                  coalesce(' (' || nullif(array_to_string(p.notes, '; '), '') || ')', ''))
               AS text,
           h.digests, h.key_ids, h.attestation, h.state_bytes
    FROM handovers h LEFT JOIN gates g ON g.run = h.run LEFT JOIN plans p ON p.plan = h.plan
"""


def list_actions(
    history: History, wanted: ActionFilter, aliases: dict[str, str] | None = None
) -> list[dict[str, Any]]:
    """Return the matching actions, oldest first, with `aliases` of people resolved. Raises `HistoryError`."""
    aliases = aliases or {}
    wanted = msgspec.structs.replace(wanted, actor=aliases.get(wanted.actor, wanted.actor))
    names, rows = history.query(f"SELECT * FROM ({_ACTIONS}) ORDER BY t_unix_s, seq NULLS LAST")
    found = (dict(zip(names, row, strict=True)) for row in rows)
    found = ({**action, "who": aliases.get(action["who"], action["who"])} for action in found)
    return [
        {**action, **{name: json.loads(action[name]) for name in ("digests", "key_ids") if action[name]}}
        for action in found
        if _matches(action, wanted)
    ]


def _matches(action_row: dict[str, Any], wanted: ActionFilter) -> bool:
    nodes = {action_row["node"], *(action_row["to_nodes"] or [])}
    return (
        wanted.actor in ("", action_row["who"])
        and (not wanted.node or wanted.node in nodes)
        and wanted.incident in ("", action_row["incident"])
        and wanted.what in ("", action_row["what"])
        and (wanted.since_unix_s is None or action_row["t_unix_s"] >= wanted.since_unix_s)
        and (wanted.until_unix_s is None or action_row["t_unix_s"] < wanted.until_unix_s)
    )
