"""Mock agents for ingest.py: thousands in one process, each with its own port and certificate.

Every node sends what an agent sends: 8 GPUs each second (every tenth time with the counters that firmware
keeps), a beat each second, main memory each 5 s; each 10 s 8 ports and a step of 8 ranks. Temperatures,
powers, clocks, loads and used memory change with every sample. A job has 64 nodes.

To stay cheap, the nodes form groups that share their values and one `Packer`; names are filled in last.
"""

import asyncio
import itertools
import json
import random
import time
from asyncio.sslproto import SSLProtocol
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.identity import server_context
from gridagent.wire import NodeStatus, RankStatus, SourceStatus, StreamRecord
from gridagent.wire.batches import CONTENT_TYPE, Packer
from gridctl import __version__
from gridctl.trust.authority import Authority
from gridctl.trust.certificates import key_pem, new_key

GPUS = 8
GROUPS = 100
JOB_NODES = 64
FAULT = "NVRM: Xid (PCI:0000:1b:00): 79, pid=3, name=a, GPU has fallen off the bus."
FAST = (
    '"temp_c":{temp},"temp_margin_c":{margin},"mem_temp_c":{temp},"power_w":{power},"power_limit_w":700.0,'
    '"sm_clock_mhz":{clock},"mem_clock_mhz":2619,"throttle":{throttle},"util_pct":{load},"mem_used_mib":{mem},'
    '"mem_total_mib":81559.0,"ecc_sbe_total":{sbe},"ecc_dbe_total":0,"ecc_sram_ue_total":0,"ecc_sram_threshold":0,'
    '"pcie_replay_total":7,"pcie_gen":5,"pcie_gen_max":5,"pcie_width":16,"pcie_width_max":16,"recovery_action":0,'
    '"processes":1,"mig_mode":0,"mig_mode_pending":0'
)
SLOW = (
    ',"remap_corr_total":0,"remap_uncorr_total":0,"remap_pending":0,"remap_failed":0,"retired_pages":null,'
    '"nvlink_down":0,"nvlink_crc_total":{crc},"nvlink_replay_total":2,"nvlink_recovery_total":0'
)
PORT = (
    '"state":1,"rate_gbps":400.0,"link_downed_total":0,"link_error_recovery_total":0,"symbol_err_total":{crc},'
    '"rcv_err_total":0,"xmit_discards_total":4,"xmit_wait_total":{many},"local_integrity_total":0,'
    '"rx_bytes_total":{many},"tx_bytes_total":{many},"ecn_marked_total":{some},"cnp_total":{some},'
    '"out_of_sequence_total":3,"packet_seq_err_total":0,"local_ack_timeout_total":0'
)


def _sample(device: str, metrics: str, **about: str) -> tuple[str, dict[str, Any]]:
    return "sample", {"device": device, **about, "v": json.loads(f"{{{metrics}}}")}


class Group:
    """Nodes that send at the same moment of each second."""

    def __init__(self, number: int) -> None:
        self.number, self.seq, self.step = number, 0, 0
        self.packer = Packer()
        self.streams: set[Connection] = set()
        self._latest: dict[tuple[str, int], dict[str, Any]] = {}  #: in the order of the packer's forms
        self._status: NodeStatus | None = None
        self._chance = random.Random(number)

    def record(self, kind: str, v: dict[str, Any]) -> StreamRecord:
        self.seq += 1
        return StreamRecord(seq=self.seq, boot="boot", t_unix_s=time.time(), node="@name", kind=kind, v=v)

    def status(self) -> NodeStatus:
        same: dict[str, Any] = {"job": "@job", "world_size": -99, "epoch": 0, "step": self.step}
        ranks = [
            RankStatus(rank=-10 - n, session=f"@name-{n}", pid=100 + n, connected=True, gpus=[n], **same)
            for n in range(GPUS)
        ]
        return NodeStatus(
            node="@name",
            url="",
            serial="@name",
            boot_id="boot",
            version=__version__,
            now_unix_s=time.time(),
            rack="@rack",
            gpus=GPUS,
            gpu_model="H100",
            ranks=ranks,
            stream_seq=self.seq,
            sources=[SourceStatus(name=name, state="working") for name in ("nvml", "kmsg", "host")],
        )

    def send(self, second: int) -> None:
        records = [self.record(*reading) for reading in self._readings(second)]
        for record in records:
            self.packer.add(record)
            if record.kind == "sample":
                self._latest[record.v["device"], len(record.v["v"])] = record.v
        status = self.status() if (second + self.number) % 2 else None
        self._status = status or self._status
        batch = self.packer.line(time.monotonic(), status)
        for stream in self.streams:
            stream.chunk(batch)

    def first_batch(self) -> bytes:
        """Return what a new reader needs to follow the shared packer."""
        packer = Packer()
        for sample in self._latest.values():
            packer.add(self.record("sample", sample))
        return packer.line(time.monotonic(), self._status)

    def _readings(self, second: int) -> Iterator[tuple[str, dict[str, Any]]]:
        slow, below = (second + self.number) % 10 == 0, self._chance.randrange
        yield "beat", {"boot": "boot", "seq": second}
        for gpu in range(GPUS):
            metrics = (FAST + SLOW if slow else FAST).format(
                temp=60 + below(20),
                margin=20 - below(20),
                power=600 + below(100_000) / 1000,
                clock=1830 + 15 * below(10),
                throttle=4 * below(2),
                load=95 + below(6),
                mem=75_000.25 + below(100),
                sbe=0,
                crc=second // 10,
            )
            about = {"uuid": f"GPU-@name-{gpu}"} if slow else {}
            yield _sample(f"gpu:{gpu}", metrics, pci=f"0000:{0x1B + gpu:02x}:00.0", **about)
        if (second + self.number) % 5 == 0:
            yield _sample("node", f'"load1":{below(64)},"mem_avail_mib":{1_500_000 + below(100_000) / 8}')
        for port in range(8 * slow):
            some, many = second * 9 + below(9), second * 10**10 + below(10**9)
            yield _sample(f"nic:mlx5_{port}/1", PORT.format(crc=3, some=some, many=many))
        self.step = second // 10
        for rank in range(GPUS * (second % 10 == 0)):
            figures = {"loss": 2.3 + below(1000) / 1e4, "step_s": 10 + below(1000) / 1e4, "grad_norm": 0.6}
            yield "progress", {"job": "@job", "rank": -10 - rank, "epoch": 0, "step": self.step, **figures}


class MockAgent:
    """One node."""

    def __init__(self, number: int, nodes: int, group: Group) -> None:
        self.name, self.group, self.port = f"r{number // 8:04d}-n{number % 8}", group, 0
        job, place = divmod(number, JOB_NODES)
        names = {"@name": self.name, "@rack": self.name[:5], "@job": f"job-{job}"}
        names['size":-99'] = f'size":{min(JOB_NODES, nodes - job * JOB_NODES) * GPUS}'
        names |= {f'"rank":{-10 - n}': f'"rank":{place * GPUS + n}' for n in range(GPUS)}
        self._names = [(old.encode(), new.encode()) for old, new in names.items()]

    def fill_in(self, text: bytes) -> bytes:
        for old, new in self._names if b"@" in text else ():
            text = text.replace(old, new)
        return text

    def lose_gpu(self) -> None:
        """Stream the kernel's line about a lost GPU."""
        record, packer = self.group.record("log", {"source": "kmsg", "line": FAULT}), Packer()
        packer.add(record)
        batch = packer.line(time.monotonic())
        for stream in self.group.streams:
            if stream.agent is self:
                stream.chunk(batch)


class Connection(asyncio.Protocol):
    """As much of HTTP as a controller needs to watch a node."""

    def __init__(self, agent: MockAgent, crl: bytes) -> None:
        self._crl = crl
        self.agent, self._received = agent, b""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.agent.group.streams.discard(self)

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, ended, body = self._received.partition(b"\r\n\r\n")
        if not ended or len(body) < int(head.lower().partition(b"content-length:")[2].split(b"\r")[0] or 0):
            return
        self._received, group = b"", self.agent.group
        if head.startswith(b"GET /v1/stream"):
            self._answer(f"Content-Type: {CONTENT_TYPE}\r\nTransfer-Encoding: chunked")
            self.chunk(group.first_batch())
            group.streams.add(self)
        elif head.startswith(b"GET /v1/crl"):
            self._answer(f"Content-Length: {len(self._crl)}", self._crl)
        elif head.startswith(b"GET /v1/status"):
            body = self.agent.fill_in(msgspec.json.encode(group.status()))
            self._answer(f"Content-Length: {len(body)}", body)
        else:
            self._answer("Content-Length: 2", b"{}")

    def chunk(self, text: bytes) -> None:
        text = self.agent.fill_in(text)
        if not self._transport.is_closing():
            self._transport.write(b"%x\r\n%b\r\n" % (len(text), text))

    def _answer(self, headers: str, body: bytes = b"") -> None:
        self._transport.write(f"HTTP/1.1 200 OK\r\n{headers}\r\n\r\n".encode() + body)


class MockFleet:
    """Writes a home at `root`."""

    def __init__(self, root: Path, nodes: int) -> None:
        self._root = root
        self.groups = [Group(number) for number in range(min(nodes, GROUPS))]
        self.agents = [MockAgent(n, nodes, self.groups[n % GROUPS]) for n in range(nodes)]
        self._servers: list[asyncio.Server] = []

    async def start(self) -> None:
        SSLProtocol.max_size = 16 << 10
        authority, text = Authority.ephemeral(self._root / "trust", "bench"), '[fleet]\nname = "bench"\n'
        trust, key = self._root / "node", new_key()  # one folder and one key for all: that is quicker
        authority.write_identity(trust, "node", "first", ["127.0.0.1"])
        (trust / "node.key").write_bytes(key_pem(key))
        crl = (self._root / "trust" / "crl.pem").read_bytes()
        for agent in self.agents:
            (trust / "node.crt").write_bytes(
                authority.issue(key.public_key(), "node", agent.name, ["127.0.0.1"])
            )
            server = await asyncio.get_running_loop().create_server(
                partial(Connection, agent, crl), "127.0.0.1", 0, ssl=server_context(trust)
            )
            self._servers.append(server)
            agent.port = server.sockets[0].getsockname()[1]
            text += f'[[node]]\nname = "{agent.name}"\nurl = "https://127.0.0.1:{agent.port}"\n'
        (self._root / "fleet.toml").write_text(text)

    async def run(self) -> None:
        start_s = time.monotonic()
        try:
            for second in itertools.count():
                for group in self.groups:
                    await asyncio.sleep(start_s + second + group.number / len(self.groups) - time.monotonic())
                    group.send(second)
        finally:
            for server in self._servers:
                server.close()
