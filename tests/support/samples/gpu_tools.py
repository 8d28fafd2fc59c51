"""Outputs of GPU tools in their real formats, with made-up addresses and numbers."""

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import Diagnosis, InputText

H100 = "NVIDIA H100 80GB HBM3"


def diagnosed(*texts: str) -> list[Diagnosis]:
    return diagnose([InputText(f"input.{index}", text) for index, text in enumerate(texts)])


def rules(*texts: str) -> list[str]:
    return [one.why.rule for one in diagnosed(*texts)]


def under_pdsh(**texts: str) -> str:
    """Interleave the hosts' lines, as pdsh does."""
    lines = [
        (at, f"{host}: {line}\n") for host, text in texts.items() for at, line in enumerate(text.split("\n"))
    ]
    return "".join(line for _, line in sorted(lines))


_QUERY = """GPU 00000000:{bus}:00.0
    Product Name                          : {product}
    MIG Mode
        Current                           : Disabled
        Pending                           : Disabled
    GPU Reset Status
        Reset Required                    : {reset}
        Drain and Reset Recommended       : {drain}
    PCI
        GPU Link Info
            PCIe Generation
                Max                       : 5
                Current                   : {gen}
            Link Width
                Max                       : 16x
                Current                   : {width}x
        Replays Since Reset               : {replays}
    Fan Speed                             : {fan}
    Performance State                     : P0
    Clocks Event Reasons
        SW Power Cap                      : Active
        HW Slowdown                       : {slowdown}
            HW Thermal Slowdown           : {thermal}
            HW Power Brake Slowdown       : {brake}
    Clocks Event Reasons Counters
        SW Thermal Slowdown               : 12 us
        HW Thermal Slowdown               : 0 us
        HW Power Braking                  : {braking} us
    Utilization
        GPU                               : {util} %
    ECC Errors
        Volatile
            SRAM Uncorrectable Parity     : 0
            SRAM Uncorrectable SEC-DED    : {sram}
            DRAM Correctable              : {corrected}
            DRAM Uncorrectable            : {dram}
        Aggregate
            SRAM Uncorrectable Parity     : 0
            SRAM Uncorrectable SEC-DED    : {old}
            DRAM Correctable              : 41
            DRAM Uncorrectable            : {old}
            SRAM Threshold Exceeded       : {threshold}
        Channel Repair Pending            : No
        TPC Repair Pending                : {repair}
        Unrepairable Memory               : {unrepairable}
    Retired Pages
        Single Bit ECC                    : N/A
        Pending Page Blacklist            : N/A
    Remapped Rows
        Uncorrectable Error               : {old}
        Pending                           : {pending}
        Remapping Failure Occurred        : {failed}
    Temperature
        GPU Current Temp                  : {temp} C
        GPU Shutdown T.Limit Temp         : -8 C
    Clocks
        SM                                : {clock} MHz
    Max Clocks
        SM                                : 1980 MHz
    Fabric
        State                             : {state}
        Status                            : {status}
        Health
            Summary                       : {summary}
"""
_NORMAL = {
    **dict.fromkeys(("reset", "drain", "threshold", "repair", "unrepairable", "pending", "failed"), "No"),
    **dict.fromkeys(("replays", "braking", "sram", "corrected", "dram", "old"), 0),
    **dict.fromkeys(("slowdown", "thermal", "brake"), "Not Active"),
    **dict.fromkeys(("fan", "state", "status", "summary"), "N/A"),
    "product": H100, "gen": 5, "width": 16, "util": 97, "temp": 58, "clock": 1980,
}  # fmt: skip


def query(*gpus: dict[str, object]) -> str:
    """Return `nvidia-smi -q` for GPUs at 1B, 2B, ..., which are normal but for the given values."""
    head = f"\n==============NVSMI LOG==============\n\nAttached GPUs                    : {len(gpus)}\n"
    return head + "\n".join(_QUERY.format(**(_NORMAL | gpu), bus=f"{n}B") for n, gpu in enumerate(gpus, 1))


def table(*rows: tuple[str, str], product: str = H100) -> str:
    """Return the table of a bare `nvidia-smi`, given each GPU's ECC cell and temperature."""
    rule = "+-----------------------------------------+----------------------+----------------------+\n"
    gpus = "".join(
        f"|   {n}  {product:30} On  | 00000000:{n + 1}B:00.0 Off | {ecc:>20} |\n"
        f"| N/A  {temp:>4}    P0              70W / 700W |      4MiB / 81559MiB |      0%      Default |\n"
        f"|                                         |                      |             Disabled |\n{rule}"
        for n, (ecc, temp) in enumerate(rows)
    )
    return f"""Tue Feb  3 10:11:12 2026
{rule}| NVIDIA-SMI 535.161.08             Driver Version: 535.161.08   CUDA Version: 12.2     |
| GPU  Name                 Persistence-M | Bus-Id        Disp.A | Volatile Uncorr. ECC |
| Fan  Temp   Perf          Pwr:Usage/Cap |         Memory-Usage | GPU-Util  Compute M. |
|                                         |                      |               MIG M. |
|=========================================+======================+======================|
{gpus}
| Processes:                                                                            |
|  GPU   GI   CI        PID   Type   Process name                            GPU Memory |
|        ID   ID                                                             Usage      |
|    0   N/A  N/A     41871      C   /usr/bin/python3                           7000MiB |
"""


def nvlink(*gpus: list[str], product: str = H100) -> str:
    """Return `nvidia-smi nvlink`, given the text after each link's number."""
    inactive = "NVML: Unable to retrieve NVLink information as all links are inActive\n"
    return "".join(
        f"GPU {n}: {product} (UUID: GPU-77aa0000-0000-4000-8000-00000000000{n})\n"
        + ("".join(f"\t Link {link}: {text}\n" for link, text in enumerate(links) if text) or inactive)
        for n, links in enumerate(gpus)
    )


def box(*rows: tuple[str, str], title: tuple[str, str] = ("Diagnostic", "Result")) -> str:
    """Return a table of dcgmi."""
    rule = f"+{'-' * 27}+{'-' * 48}+\n"
    return rule + "".join(f"| {left:25} | {right:46} |\n" for left, right in (title, *rows)) + rule
