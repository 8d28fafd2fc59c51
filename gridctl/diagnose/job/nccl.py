"""Diagnose NCCL's log: failing ports and unresponsive peers.

The rank that reports an error is usually a victim, and the culprit is silent. A completion with status 12
(retries exhausted) names the peer that did not respond; status 5 (flushed) only shows that the queue pair had
already failed. So each report is an edge between a reporter and a peer, and the end that most edges share is
the suspect. A port error in a reporter's log explains its reports.

EFA and Slingshot report the same through libfabric, in other words.

A line counts if it begins with NCCL's prefix "host:pid:tid [gpu]". torch repeats NCCL's last error without
that prefix; such lines count only in a log that has no others, or one host would vote twice.
"""

import re
from collections.abc import Iterator, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.text import sought, understood
from gridctl.diagnose.job.decorations import undecorated
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import SHOWN_CHARS_MAX, diagnosis_for_rule

_PREFIX = re.compile(
    r"(?P<host>[\w.-]{1,255}):[0-9]{1,10}:[0-9]{1,10}(?: ?\[[^\[\]]{0,60}\]){1,3} "
    r"(?:(?P<file>[\w./+:-]{1,200}:[0-9]{1,6}) (?:\(\w{1,80}\) )?)?"
    r"NCCL (?:WARN|INFO|ERROR|TRACE) (?P<text>.*)"
)
_ASYNC = re.compile(
    r"NET/IB ?: ?(?P<hca>[\w.-]{1,64}):(?P<port>[0-9]{1,3}) (?:unknown )?Got (?:[\w-]{1,12} ){0,4}"
    r"event ?: ?(?P<event>[^(\n]{1,80})"
)
_COMPLETION = re.compile(
    r"NET/IB ?: ?(?:[\w.:-]{1,70} )?Got completion (?:from peer (?P<peer>[^\s<]{1,100})(?:<[0-9]{1,6}>)? )?"
    r"with (?:status|error)[ =](?:IBV_WC_[A-Z_]{1,40} ?\()?(?P<status>[0-9]{1,4})\)?(?P<rest>.*)"
)
_SPELLINGS = (
    # The host was cut off or masked.
    (re.compile(r"^(?:(?:[\w<>*.:-]{1,255} )?\[[0-9]{1,3}\] )?[\w./]{1,200}:[0-9]{1,6} NCCL WARN "), ""),
    (re.compile(r"(?<=peer )<([\w -]{1,60})>"), r"\1"),
    (re.compile(r"^NET/IB[\w/]{1,12}"), "NET/IB"),
    (re.compile(r" async fatal event:"), " Got async event:"),
    (re.compile(r"^NET/IB ?: ?(?=Got async)"), "NET/IB: unnamed:1 "),  # older releases name no adapter
)
_VENDOR = re.compile(r"vendor[ _]err[ =]([0-9]{1,6})")
_LOCAL = re.compile(r"local_?G[iI][dD] ::ffff:([0-9]{1,3}(?:\.[0-9]{1,3}){3})\b")
_SOCKET = re.compile(
    r"(?:NET/Socket ?: ?|Net ?: ?)?(?:socket\w{0,40} ?: |sock\w{0,40} ?: )?"
    r"(?:Connection closed by (?:remote )?peer (?P<closed>[^\s<]{1,100})(?:<[0-9]{1,6}>)?"
    r"|(?:Call to \w{1,20}(?: from| to)?|[Cc]onnect to|Connect to) (?P<failed>[^\s<]{1,100})<[0-9]{1,6}> "
    r"(?:failed|returned))"
)
#: aws-ofi-nccl, and libfabric's own log.
_OFI = re.compile(
    r"NET/OFI (?:Request|Operation) .{0,60}?completed with error(?:\. RC: (?P<code>-?[0-9]{1,6}))?"
    r"|libfabric:.{0,200}?(?:_handle_error\(\):[0-9]{1,6}<warn> |:cxi:.{0,400}\()"
    r"err: (?P<own_code>[0-9]{1,6})"
)
#: Only a connection that had worked says something about the peer's host; others are often firewall rules.
_OFI_SILENT = re.compile(r"Unresponsive receiver(?! \((?:reachable|connection never))")
_OFI_UNREACHABLE = re.compile(
    r"Unresponsive receiver|[Uu]nreachable|Invalid (?:address|receiver|peer)|[Rr]emote (?:abort|disconnect)"
    r"|Destination resource|UNDELIVERABLE|CONN_CLOSED|CANCELED|(?:PTLTE|VNI|ENTRY)_NOT_FOUND"
    r"|RC: -?(?:103|104|107|110|113)\b"
)
_EFA_END = re.compile(
    r"(My|Peer) (?:host id: (i-[0-9a-f]{1,32})|EFA addr: fi_addr_efa://\[([0-9a-f:]{1,45})\])"
)
#: Every line that a pattern matches contains one of these; most NCCL lines contain none.
PEER_WORDS = sought(
    *("Got completion ", "Connection closed by ", "> failed", "> returned", " completed with error"),
    "_handle_error():",
    " (err: ",
)
_WORDS = (
    *PEER_WORDS,
    *sought(" event: ", " event : ", "INFO Bootstrap", "Socket : Using", "INFO bootstrap.cc:"),
    *sought("Connect: exceeded ", "Connect: connect returned "),
)
_USING = re.compile(r"(?:Bootstrap|NET/Socket) ?: Using ")
#: Some releases give up on a connection without naming its address.
_GAVE_UP = re.compile(r"socket\w{1,20}Connect: (?:exceeded |connect returned .{0,80}exceeded)")
_INTERFACE = re.compile(r"([\w.-]{1,32}):([0-9a-f.:]{3,45})(?:%[\w.-]{1,32})?<")
_BOOTSTRAP_FAILED = re.compile(r"bootstrap\.cc:[0-9]{1,6} -> [26]")
#: Interfaces that end inside their host, and the addresses of Docker's and libvirt's bridges and of one link.
_LOCAL_INTERFACE = re.compile(r"docker|br-|virbr|veth|cni[0-9]|lxcbr|podman|usb|enx|idrac|nodelocaldns|kube-")
_LOCAL_ADDRESS = re.compile(r"172\.1[7-9]\.0\.1$|192\.168\.122\.1$|169\.254\.|fe80:|127\.0\.1\.1$")
_NO_PATH = re.compile(r"No route to host|Network is unreachable|timed out|connection abort")
#: ibverbs work completion states (rdma-core, enum ibv_wc_status).
_RETRY_EXCEEDED, _FLUSHED = 12, 5
_VENDOR_FLUSHED = 249
_FATAL_EVENT = "local catastrophic error"
_UNNAMED = "an unnamed host"
_HOSTS_MAX = 65_536
_PORTS_MAX = 256


class _Port(msgspec.Struct):
    errors: int = 0
    lines: int = 0
    last: str = ""
    line: str = ""


class Reports(msgspec.Struct):
    """A summary of the log in counts and sets, which an error storm does not grow."""

    ports: dict[tuple[str, str, str], _Port] = {}  #: by host, adapter, port
    silent: dict[tuple[str, str], str] = {}  #: (reporter, peer) of status 12 -> first line
    closed: dict[tuple[str, str], str] = {}  #: (reporter, peer) whose connection ended
    other: dict[str, tuple[int, str]] = {}  #: other status -> lines, first line
    host_of: dict[str, str] = {}  #: address -> the host that logs it as its local address
    unopened: dict[tuple[str, str], str] = {}  #: those of `closed` whose connection never came about
    interfaces: dict[str, dict[str, str]] = {}  #: address -> host -> the interface that it chose
    starting: set[str] = set()  #: hosts whose bootstrap failed
    gave_up: dict[str, str] = {}  #: host -> the line of a failed connection that names no address
    flushed: int = 0
    retried: int = 0
    undelivered: int = 0  #: libfabric's equivalent of status 12


def nccl(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose NCCL's log lines."""
    reports = read(inputs)
    yield from _ports(reports)
    yield from _peers(reports, {host for (host, _, _), port in reports.ports.items() if port.errors})
    for status, (count, line) in sorted(reports.other.items()):
        what = f"{plural(count, 'completion')} with status {status}"
        yield diagnosis_for_rule("nccl.completion-error", [what, line], raw_lines=count)


def read(inputs: Sequence[InputText]) -> Reports:
    """Collect all lines that NCCL wrote."""
    reports, repeated = Reports(), Reports()
    for input_text in inputs:
        for line in log_lines(input_text, *_WORDS):
            if match := _PREFIX.match(line) or _PREFIX.match(undecorated(line)):
                into, host, text, shown = reports, match["host"], match["text"], match.string
            else:
                text = undecorated(line).removeprefix("NCCL WARN ")
                into, host, shown = repeated, line.host or _UNNAMED, text
            shown = shown[:SHOWN_CHARS_MAX]
            if _line(into, host, text, shown) or _line(into, host, _respelled(text), shown):
                understood(line)
    if not (reports.silent or reports.closed or reports.other or reports.flushed):
        ports = reports.ports or repeated.ports
        return msgspec.structs.replace(
            repeated, ports=ports, interfaces=reports.interfaces, gave_up=reports.gave_up
        )
    return reports


def _respelled(text: str) -> str:
    """Return a message of another release of NCCL, or of a plugin, in the usual spelling."""
    for pattern, usual in _SPELLINGS:
        text = pattern.sub(usual, text, 1)
    return text


def _line(reports: Reports, host: str, text: str, message: str) -> bool:
    """Record a message; return whether it is known."""
    if done := _COMPLETION.match(text):
        _completion(reports, host, done, message)
    elif event := _ASYNC.match(text):
        key, what = (host, event["hca"], event["port"]), event["event"].strip().lower()
        if not what.startswith(("port ", _FATAL_EVENT)):
            return False
        if len(reports.ports) < _PORTS_MAX or key in reports.ports:
            _async(reports, key, what, message)
    elif failed := _OFI.match(text):
        _ofi(reports, host, failed, message)
    elif ended := _SOCKET.match(text):
        if len(reports.closed) < _HOSTS_MAX and "retrying" not in text:
            reports.closed.setdefault((host, ended["closed"] or ended["failed"]), message)
            if ended["failed"] and "onnect" in text[: ended.end()]:
                reports.unopened.setdefault((host, ended["failed"]), message)
    else:
        _start(reports, host, text, message)
        return False
    return True


def _start(reports: Reports, host: str, text: str, message: str) -> None:
    """Record which interfaces a host chose, and whether its bootstrap failed."""
    if _USING.match(text) and len(reports.interfaces) < _HOSTS_MAX:
        for name, address in _INTERFACE.findall(text):
            reports.interfaces.setdefault(address, {})[host] = name
    elif _BOOTSTRAP_FAILED.match(text) and len(reports.starting) < _HOSTS_MAX:
        reports.starting.add(host)
    elif _GAVE_UP.match(text) and len(reports.gave_up) < _HOSTS_MAX:
        reports.gave_up.setdefault(host, message)


def _wrong_interface(reports: Reports) -> Diagnosis | None:
    """Diagnose a connection that never came about because of the address, not because the peer had exited."""
    failed = reports.unopened or {
        (host, address): reports.gave_up[host]
        for address, owners in reports.interfaces.items()
        for host, name in owners.items()
        if host in reports.gave_up and _LOCAL_INTERFACE.match(name)
    }
    for (host, peer), line in failed.items():
        owners = reports.interfaces.get(peer.partition("%")[0], {})
        # A host reaches its own bridge, so a refusal from there may be a process that has exited.
        at_home = set(owners) == {host} and "refused" in line
        local = _LOCAL_ADDRESS.match(peer) or any(map(_LOCAL_INTERFACE.match, owners.values()))
        local = local or ("lo" in owners.values() and host not in (*owners, _UNNAMED))
        if len(owners) > 1:
            what = (
                f"{', '.join(sorted(owners)[:8])} all chose {next(iter(owners.values()))} with address {peer}"
            )
        elif local and not at_home:
            what = f"{peer} is an address of a bridge or of a single link, which other hosts cannot reach"
        elif "Network is unreachable" in line or (host in reports.starting and _NO_PATH.search(line)):
            what = f"{host} has no path to {peer}"
        else:
            continue
        hosts = sorted({reporter for reporter, _ in failed}.union(owners))
        return diagnosis_for_rule(
            "nccl.peer-interface", [what, line], events=[{"host": one} for one in hosts]
        )
    return None


def _ofi(reports: Reports, host: str, failed: re.Match[str], message: str) -> None:
    text = failed.string
    if not _OFI_UNREACHABLE.search(text):
        _other(reports, f"{failed['code'] or failed['own_code'] or 'unknown'} of libfabric", message)
        return
    reports.undelivered += 1
    ends = {end: instance or address for end, instance, address in _EFA_END.findall(text)}
    if len(reports.silent) < _HOSTS_MAX:
        if "My" in ends and len(reports.host_of) < _HOSTS_MAX:
            host = ends["My"] if host == _UNNAMED else host
            reports.host_of.setdefault(ends["My"], host)
        peer = ends.get("Peer") if _OFI_SILENT.search(text) else None
        reports.silent.setdefault((host, peer or f"a peer of {host}"), _with_peer(message, ends))


def _with_peer(message: str, ends: dict[str, str]) -> str:
    """Put the peer first: it stands at the end of a line that is too long to be shown."""
    return f"to {ends['Peer']}: {message}" if "Peer" in ends else message


def _other(reports: Reports, status: str, message: str) -> None:
    if status in reports.other or len(reports.other) < _PORTS_MAX:
        count, first = reports.other.get(status, (0, message))
        reports.other[status] = (count + 1, first)


def _async(reports: Reports, key: tuple[str, str, str], event: str, message: str) -> None:
    port = reports.ports.setdefault(key, _Port(line=message))
    port.lines += 1
    port.last = event
    port.errors += event != "port active"


def _completion(reports: Reports, host: str, done: re.Match[str], message: str) -> None:
    status, rest = int(done["status"]), done["rest"]
    if (local := _LOCAL.search(rest)) and len(reports.host_of) < _HOSTS_MAX:
        reports.host_of.setdefault(local[1], host)
    vendor = _VENDOR.search(rest)
    if status == _FLUSHED or (vendor and int(vendor[1]) == _VENDOR_FLUSHED):
        reports.flushed += 1
    elif status == _RETRY_EXCEEDED:
        reports.retried += 1
        if len(reports.silent) < _HOSTS_MAX:
            reports.silent.setdefault((host, done["peer"] or f"unknown peer of {host}"), message)
    else:
        _other(reports, str(status), message)


def _ports(reports: Reports) -> Iterator[Diagnosis]:
    peers: dict[str, list[str]] = {}
    for host, peer in sorted(reports.silent):
        peers.setdefault(host, []).append(peer)
    for (host, hca, number), port in reports.ports.items():
        if not port.errors:
            continue
        seen = f"{plural(port.errors, 'port error')} on {host} {hca} port {number}, last state: {port.last}"
        rule = "nccl.nic-fatal" if port.last == _FATAL_EVENT else "nccl.port-error"
        unit = {"host": host, "hca": hca, "port": int(number), "errors": port.errors, "last": port.last}
        yield diagnosis_for_rule(
            rule,
            [seen, port.line],
            events=[{**unit, "peers_not_answering": peers.get(host, [])[:64]}],
            raw_lines=port.lines + len(peers.get(host, [])),
        )


def _peers(reports: Reports, explained: set[str]) -> Iterator[Diagnosis]:
    """Diagnose unresponsive peers, from the reports that no port error at either end explains."""
    host_of = reports.host_of
    edges = {
        (reporter, peer): line
        for (reporter, peer), line in reports.silent.items()
        if reporter not in explained and host_of.get(peer, peer) not in explained
    }
    if edges:
        what = f"{plural(reports.retried, 'completion')} with status 12, {reports.flushed} flushed"
        if reports.undelivered:
            what = f"{plural(reports.undelivered, 'request')} that libfabric could not deliver"
        yield from _suspects(edges, host_of, what, reports.retried + reports.undelivered)
    elif not explained and (wrong := _wrong_interface(reports)):
        yield wrong
    elif not explained and (lost := [line for line in reports.unopened.values() if _NO_PATH.search(line)]):
        yield diagnosis_for_rule("job.no-route", lost[:2])
    elif reports.closed and not explained and not reports.silent:
        events = [{"reporter": reporter, "peer": peer} for reporter, peer in reports.closed]
        what = f"{plural(len(events), 'pair')} of hosts lost their connection"
        yield diagnosis_for_rule("nccl.peer-closed", [what, *_first(reports.closed)], events=events)
    elif reports.flushed and not (explained or reports.silent or reports.other):
        yield diagnosis_for_rule(
            "nccl.flushed", [f"{reports.flushed} flushed completions"], raw_lines=reports.flushed
        )


def _suspects(
    edges: dict[tuple[str, str], str], host_of: dict[str, str], what: str, raw_lines: int
) -> Iterator[Diagnosis]:
    named = {host_of.get(peer, peer): peer for _, peer in edges}
    found = _in_common({(reporter, host_of.get(peer, peer)) for reporter, peer in edges})
    if not found or len(found) > limits().fleet["suspects_max"]:
        rule = "nccl.peers-many" if found else "nccl.peer-ambiguous"
        events = [{"reporter": reporter, "peer": peer} for reporter, peer in edges]
        pairs = [f"{reporter} got no answer from {peer}" for reporter, peer in _first_named(edges)]
        yield diagnosis_for_rule(rule, [what, *pairs, *_first(edges)], events=events, raw_lines=raw_lines)
        return
    for end, others in found.items():
        rule = "nccl.peer-silent" if end in named else "nccl.reporter-alone"
        suspect = named.get(end, end)
        seen = f"{suspect} and {len(others)} others ({', '.join(others[:8])}) cannot reach each other"
        yield diagnosis_for_rule(
            rule,
            [seen, what, *_first(edges)],
            events=[{"suspect": suspect, "victims": others[:1024]}],
            raw_lines=raw_lines,
        )


def _first_named(edges: dict[tuple[str, str], str]) -> list[tuple[str, str]]:
    return [(reporter, peer) for reporter, peer in edges if " " not in peer][:2]


def _first(lines: dict[tuple[str, str], str]) -> list[str]:
    return list(lines.values())[:2]


def _in_common(edges: set[tuple[str, str]]) -> dict[str, list[str]]:
    """Return the ends that several edges share, each with its counterparts; the most reported first.

    Each reporter votes for the peers that it names. On a tie, the peers that report nothing themselves win.
    If no peer is named twice, a sole reporter that names several peers is the suspect.
    """
    reporters = {reporter for reporter, _ in edges}
    left, found = edges, dict[str, list[str]]()
    while left and len(found) <= limits().fleet["suspects_max"]:
        votes: dict[str, set[str]] = {}
        for reporter, peer in left:
            votes.setdefault(peer, set()).add(reporter)
        most = max(len(by) for by in votes.values())
        best = [peer for peer, by in votes.items() if len(by) == most]
        best = best if len(best) == 1 else [peer for peer in best if peer not in reporters]
        if most < 2 or not best:
            break
        found |= {peer: sorted(votes[peer]) for peer in sorted(best)}
        left = {edge for edge in left if not set(best).intersection(edge)}
    if not found and len(reporters) == 1 and len(edges) > 1:
        return {next(iter(reporters)): sorted(peer for _, peer in edges)}
    return found
