"""Text reads the same however it was collected, packed or pasted."""

import bz2
import gzip
import io
import lzma
import tarfile
import textwrap
import zipfile

import pytest
from backports import zstd
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.diagnose.input.text import all_lines, blocks
from gridctl.errors import ConfigError
from gridctl.model.health.diagnosis import InputText
from gridctl.ports import inputs
from gridctl.ports.inputs import open_inputs

KERNEL = (
    "[    0.000000] Linux version 6.8.0-60-generic (build@example) #63-Ubuntu SMP PREEMPT_DYNAMIC x86_64\n"
    "[  812.100000] docker0: port 1(veth0) entered disabled state\n"
    "[ 9001.250000] NVRM: Xid (PCI:0000:41:00): 79, pid='<unknown>', name=<unknown>, "
    "GPU has fallen off the bus.\n"
)
TOOL = ["Section", "    Key      : 1", "", "    Other    : N/A", "Traceback (most recent call last):"]


def lines(text):
    return list(all_lines(InputText("m", text)))


def verdicts(given):
    return [(one.kind, one.xid, one.pci) for one in diagnose(given)]


LOST = [("gpu_lost", 79, "0000:41:00.0")]


@pytest.mark.parametrize(
    ("prefix", "host", "rank", "task"),
    [
        ("gpu-017: ", "gpu-017", None, None),
        ("10.0.3.7: ", "10.0.3.7", None, None),
        ("dgx1.cluster.example: ", "dgx1.cluster.example", None, None),
        ("master: ", "master", None, None),
        (" 12: ", "", None, 12),
        ("[rank3]: ", "", 3, None),
        ("3: [rank24]: ", "", 24, 3),
        ("worker-1: [rank9]: ", "worker-1", 9, None),
        ("[1,5]<stderr>:", "", 5, None),
        ("(RayTrainWorker pid=812, ip=10.0.0.4) ", "10.0.0.4", None, None),
        ("\x1b[36m(RayTrainWorker pid=812)\x1b[0m [rank1]: ", "", 1, None),
        ("[pod/llm-worker-2/pytorch] ", "llm-worker-2", None, None),
        ("[pod/llm-2/pytorch] 2026-03-04T06:40:11.123456789Z [rank2]: ", "llm-2", 2, None),
        ("2026-03-04T06:40:11.5+01:00 stderr F ", "", None, None),
        ("logs/n07.log:", "logs/n07.log", None, None),
        ("slurm-81.out:1042:", "slurm-81.out", None, None),
        ("> ", "", None, None),
    ],
)
def test_prefixes_are_removed_and_say_who_printed_the_line(prefix, host, rank, task):
    found = lines("".join(f"{prefix}{line}\n" for line in TOOL))
    assert found == TOOL
    assert [line.number for line in found] == [1, 2, 3, 4, 5]
    assert {(line.host, line.origin.rank, line.origin.task) for line in found} == {(host, rank, task)}


@pytest.mark.parametrize(
    "text",
    [
        "nvme0n1: I/O Cmd(0x2) @ LBA 12, 8 blocks, I/O Error",
        "NVRM: Xid (PCI:0000:41:00): 79\nNVRM: a\nNVRM: b",
        "slurmstepd: error: a\nslurmstepd: error: b\nslurmstepd: error: c",
        "2: eth0: <BROADCAST,UP> mtu 1500",
        "18:00.0 3D controller: NVIDIA Corporation Device 2330 (rev ff)",
        "12:30:01 up 3 days",
        "0000:af:00.0 InfiniBand controller",
        "node-3:3101:7 [3] NCCL INFO Channel 03/0",
        "/sys/class/infiniband/mlx5_0/ports/1/counters/link_downed:3",
        "2026-03-04T06:40:11.123456789Z n7 kernel: NVRM: a",
        "optimizer: adam\nbeta1: 0.9\nlr0: 0.1\nseed: 1\nsteps: 5",
    ],
)
def test_text_that_only_looks_prefixed_is_kept(text):
    assert lines(text) == text.split("\n")


@pytest.mark.parametrize(
    "banner",
    ["----------------\n{}\n----------------", "==> {} <==", "{} | CHANGED | rc=0 >>"],
)
def test_a_banner_names_the_host_of_the_lines_below(banner):
    text = "".join(f"{banner.format(host)}\nof {host}\n" for host in ("n1", "n2"))
    assert [(line.host, line) for line in lines(text) if line] == [("n1", "of n1"), ("n2", "of n2")]


def test_interleaved_hosts_are_cut_into_blocks():
    text = "$ pdsh -w n[1-2] tool\nn1: Head\nn2: Head\nn2:   b\nn1:   a\n$ other\nplain\n"
    found = [(block.host, block.command, block.lines) for block in blocks(InputText("m", text), "Head")]
    assert found == [
        ("n1", "pdsh -w n[1-2] tool", ["Head", "  a"]),
        ("n2", "pdsh -w n[1-2] tool", ["Head", "  b"]),
        ("", "other", ["plain"]),
    ]


def test_the_same_gpu_address_on_two_hosts_is_two_gpus():
    text = "".join(f"{host}: {line}\n" for line in KERNEL.splitlines() for host in ("n1", "n2"))
    assert sum(one.event_count for one in diagnose([InputText("m", text)]) if one.kind == "gpu_lost") == 2


def cut(width):
    return lambda text: "".join(
        f"{line[at : at + width]}\n" for line in text.splitlines() for at in range(0, len(line), width)
    )


@pytest.mark.parametrize(
    "paste",
    [
        lambda text: text.replace("\n", "\r"),
        lambda text: text.replace("\n", "\r\r\n"),
        lambda text: text.replace(" ", "\xa0"),
        lambda text: text.replace("'", "\u2019").replace("Xid", "X\u200bid"),
        lambda text: f"```console\nops@n7:~$ dmesg\n{text}```\n",
        lambda text: "".join(f"{n}:{line}\n--\n" for n, line in enumerate(text.splitlines(), 70)),
        lambda text: "".join(textwrap.fill(line, 72) + "\n" for line in text.splitlines()),
        cut(80),
        cut(61),
    ],
)
def test_a_pasted_log_reads_like_the_file(paste):
    assert verdicts([InputText("m", paste(KERNEL))]) == LOST


@given(st.integers(60, 95))
def test_lines_cut_at_any_width_are_rejoined(width):
    found = lines(cut(width)(KERNEL))
    assert found == KERNEL.splitlines()
    assert [line.number for line in found] == [1, 3, 4]


@pytest.mark.parametrize(
    "text",
    [
        "\n".join(f"{n}, {'x' * 74}, {n}" for n in range(4)),
        f"[ 1.0] {'x' * 73}\nUnable to determine the device handle for GPU0",
        f"[ 1.0] {'x' * 73}\n[ 2.0] y",
        f"{'x' * 97}\nthe next line",
        f"|{'x' * 78}|\nthe next line",
    ],
)
def test_a_long_line_alone_is_no_sign_of_wrapping(text):
    assert lines(text) == text.split("\n")


@given(st.text(alphabet="n1: []>\r\n\xa0-rank(pid=)", max_size=120))
def test_any_text_keeps_its_order_and_its_last_words(text):
    found = lines(f"{text}\nthe end")
    assert found[-1] == "the end"
    assert [line.number for line in found] == sorted({line.number for line in found})


def tar(files):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, data in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return packed.getvalue()


def zipped(files):
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return packed.getvalue()


@pytest.mark.parametrize("held_bytes", [10, inputs.HELD_BYTES])
@pytest.mark.parametrize(
    "pack",
    [
        gzip.compress,
        bz2.compress,
        lzma.compress,
        zstd.compress,
        lambda data: tar({"log/kern.log.1.gz": gzip.compress(data)}),
        lambda data: zipped({"kern.log": data}),
    ],
)
def test_a_packed_log_reads_like_the_plain_one(pack, held_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr(inputs, "HELD_BYTES", held_bytes)
    (tmp_path / "kern.log").write_bytes(pack(KERNEL.encode()))
    for path in (tmp_path / "kern.log", tmp_path):
        with open_inputs([path]) as opened:
            assert verdicts(opened) == LOST


@pytest.mark.parametrize(
    "pack", [gzip.compress, lambda data: tar({"k": data}), lambda data: zipped({"k": data})]
)
def test_a_truncated_archive_is_never_an_all_clear(pack, tmp_path):
    quiet = "".join(f"[ {n}.5] docker0: port {n * n} entered disabled state\n" for n in range(3000))
    (tmp_path / "k").write_bytes(pack(quiet.encode())[:-2000])
    with open_inputs([tmp_path / "k"]) as opened:
        found = diagnose(opened)
    assert {one.kind for one in found} == {"missing_data"}
    assert found[0].why.rule == "reading.damaged"


def test_a_zip_that_unpacks_to_too_much_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("gridctl.ports.bundles.UNPACKED_FREE_BYTES", 1000)
    (tmp_path / "k.zip").write_bytes(zipped({"k": b"x" * 2_000_000}))
    with pytest.raises(ConfigError, match=r"k\.zip.*unpack it first"), open_inputs([tmp_path / "k.zip"]):
        pass
