"""What the palette can find: every view, action and command, by its name and the usual words for it."""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from gridctl.actions.registry import VERBS
from gridctl.actions.verb import FLEET
from gridctl.tui.views.registry import PLACES

#: Commands that a view stands for, besides those that it names.
SHOWN_BY = {
    "runbook": "run attach, recover apply, swap now",
    "node": "risk",
    "tenants": "tenant show",
    "checkpoints": "checkpoint show",
    "policy": "policy show, policy status, config validate",
    "audit": "audit verify, journal verify",
    "closed": "incident compare, replay",
}
#: Why the console has no equivalent -> commands.
SHELL_ONLY = {
    "starts or stops what the console runs on": "init, watch, tui, controller start, controller stop",
    "chooses the console's controller": "context add, context use, context list, context remove",
    "handles a secret or a key, which a shared screen must not": "enroll, grant, revoke, team invite,"
    " backup create, backup verify, backup restore, checkpoint export, checkpoint rotate,"
    " checkpoint retire, keys split, keys unlock, keys lock, keys merge, keys replace-issuer,"
    " audit key, audit checkpoint",
    "sets up the controllers themselves": "ha enable, ha invite, ha join, ha forget, ha disable,"
    " deploy systemd, deploy prometheus",
    "writes files or streams for other programs": "deploy firewall,"
    " record, incident record, audit export, history export",
    "works on the history's files": "history stats, history compact, history retain, history import",
    "works without a fleet": "diagnose, simulate, detect score, demo",
    "describes the command line": "version, help exit-codes, help man, help schema, config schema",
    "says what the header says: whether the controller answers, and may act": "controller status",
}
#: An entry's name -> what else the field calls it.
SYNONYMS = {
    "swap": "migrate, move, hot-swap, hotswap, handover, failover, evict, drain, evacuate",
    "cordon": "drain, taint, exclude, offline, disable",
    "uncordon": "undrain, untaint, online, enable",
    "maintain": "drain, upgrade, patch, firmware, downtime",
    "quarantine": "rma, isolate, lemon",
    "return": "burn-in, burnin, acceptance",
    "reset": "reboot, power cycle",
    "recover": "dead rank, stalled, stuck, repair, heal",
    "fence": "hang, hung, stonith",
    "restart": "requeue, relaunch",
    "rewind": "rollback, nan, diverged, spike",
    "degrade": "straggler, slow, rebalance",
    "cap": "throttle, power limit",
    "prove": "sdc, silent data corruption",
    "collect": "bug report, sosreport, dmesg",
    "freeze": "kill switch, halt, emergency",
    "thaw": "unfreeze",
    "ack": "acknowledge",
    "close": "resolve",
    "note": "comment",
    "silence": "mute, snooze",
    "unsilence": "unmute",
    "signal": "scancel, kill",
    "overview": "home, dashboard, status, health, summary",
    "fleet": "cluster, heatmap",
    "nodes": "hosts, machines, servers",
    "jobs": "training, ranks, loss, throughput",
    "incidents": "alerts, alarms, faults, failures, errors, outage",
    "report": "postmortem, post-mortem, rca, root cause, retrospective",
    "finops": "cost, costs, money, price, prices, dollars, bill, tco",
    "forecast": "cost, spend, budget",
    "goodput": "cost, ettr, waste, efficiency",
    "payback": "roi, savings",
    "scorecard": "mtbf, mttr, reliability, slo, sla",
    "history": "metrics, graphs, trends",
    "sql": "query",
    "log": "events",
    "gpu": "temperature, ecc, nvidia-smi, dcgm",
    "fabric": "network, infiniband, rdma, roce",
    "checkpoints": "ckpt",
    "slurm": "sinfo, scontrol",
    "queue": "squeue",
    "kube": "k8s, kubectl, pods",
    "receivers": "slack, pagerduty, email, webhook, oncall, on-call, notifications",
    "policy": "thresholds, automation",
    "config": "settings",
    "team": "users, people, rbac, permissions",
    "quit": "exit",
    "gridctl deploy prometheus": "grafana, alert rules",
}


class Entry(NamedTuple):
    """A line of the palette."""

    name: str
    text: str
    command: str  #: what the `:` prompt runs for it
    also: tuple[str, ...] = ()  #: its commands on the command line


def entries() -> Iterator[Entry]:
    """Yield the views, the actions, and the commands that only the command line has."""
    for name, place in PLACES.items():
        lines = (*place.plain.split(";"), *SHOWN_BY.get(name, "").split(","))
        yield Entry(name, place.text, name, tuple(filter(None, map(_path, lines))))
    for verb in VERBS:
        text = verb.text if verb.on == FLEET else f"{verb.on}: {verb.text}"
        yield Entry(verb.name, text, f"choose {verb.name} {verb.on}", (_path(verb.command),))
    for why, paths in SHELL_ONLY.items():
        for path in paths.split(", "):
            yield Entry(f"gridctl {path}", f"run it in a shell: it {why}", f"gridctl {path}", (path,))


def find(query: str, among: Iterable[Entry]) -> list[tuple[float, Entry]]:
    """Return the entries that match, the best first, with scores up to 1. See also `EXACT`."""
    wanted = " ".join(query.casefold().removeprefix(":").split()).removeprefix("gridctl ")
    scored = ((_score(wanted, entry), entry) for entry in among) if wanted else ()
    return sorted((pair for pair in scored if pair[0]), key=lambda pair: -pair[0])


#: From this score on, the query is one of an entry's names in full.
EXACT = 0.8


def _score(wanted: str, entry: Entry) -> float:
    name, synonyms = entry.name.casefold(), SYNONYMS.get(entry.name, "").split(", ")
    if wanted == name:
        return 1.0
    if wanted in entry.also:
        return 0.9
    if wanted in synonyms:  # the earlier in the list, the more usual
        return EXACT + 0.05 / (1 + synonyms.index(wanted))
    if name.startswith(wanted):
        return 0.7
    names = " ".join((name, *entry.also, *synonyms))
    for score, text in ((0.6, names), (0.5, f"{names} {entry.text.casefold()}")):
        if all(f" {word}" in f" {text}" for word in wanted.split()):
            return score
    letters = iter(name.removeprefix("gridctl "))
    return 0.4 * len(wanted) / len(name) if all(letter in letters for letter in wanted) else 0.0


def _path(line: str) -> str:
    """Return a command line without its arguments and options."""
    return re.split(r" [^a-z]", f" {line.strip()}")[0].strip()
