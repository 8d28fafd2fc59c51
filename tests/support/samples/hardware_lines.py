"""Generate kernel lines about hardware."""

from hypothesis import strategies as st

PCI = ("0000:41:00", "00000000:C2:00.0", "0008:01:00.0", "", "x", "0000:41:00.0.0")
NAMES = ("python3", "my job, v3", "Xid (PCI:0000:", "a]: NVRM: ", "", "<unknown>", "é\x1b[31m", "%s{0}")
TEXTS = """\
GPU has fallen off the bus.
Ch 00000008
Ch 1 caused by previous Xid 149
DBE
Contained: SM (0x1). RST: Yes, D-RST: No
NETIR_LINK_EVT Fatal XC0 i0 Link 03 (0x1 0x2)
NVLink: fatal error detected on link 2(0x10, 0x0)
NVLink: fatal error detected on link 2(zz)
GPU recovery action changed from 0x0 (None) to 0x2 (Node Reboot Required)
GPU recovery action changed from 0x2 (x) to 0x0 (None)
Graphics SM Warp Exception on (GPC 1, TPC 2, SM 0): x
[GPU is lost]
[N/A]
Completed
Drain and Reset""".splitlines()
FORMS = """\
NVRM: Xid (PCI:{pci}): {n}, pid={n}, name={name}, {text}
NVRM: Xid (PCI:{pci}): {n}, {text}
NVRM: GPU {pci}: {text}
NVRM: The NVIDIA GPU {pci}
NVRM: fallen off the bus and is not responding to commands.
NVRM: GPU {pci}: RmInitAdapter failed! ({n})
NVRM: Rate limiting GSP RPC error prints for GPU at PCI:{pci} (x)
NVRM: GPU at PCI:{pci}: GPU-00000000-1111-4222-8333-444444444444
nvidia-nvswitch{n}: SXid (PCI:{pci}): {n}, Fatal, Link {n} {text}
nvidia-nvswitch0: SXid (PCI:{pci}): {n}, Severity {n} Engine
pcieport {pci}: AER: Uncorrected (Fatal) error received: {pci}
nvidia {pci}: PCIe Bus Error: severity=Uncorrectable (Non-Fatal), type=Transaction Layer, (x)
nvidia {pci}:    [{n}] {text}
nvidia {pci}: AER: can't recover (no error_detected callback)
pcieport {pci}: AER: device recovery {text}
EDAC MC{n}: {n} CE memory read error on {name} (channel:{n} {text})
EDAC MC0: {n} UE x
mce: CPU{n}: Package temperature/speed normal
CPU{n}: Core temperature above threshold, cpu clock throttled (total events = {n})
INFO: task {name}:{n} blocked for more than {n} seconds.
mlx5_core {pci}: x: Detected insufficient power on the PCIe slot ({n}W).
Out of memory: Killed process {n} ({name})
nvme nvme{n}: Removing after probe failure status: -{n}
blk_update_request: I/O error, dev nvme{n}n1, sector {n}
amdgpu {pci}: amdgpu: {n} uncorrectable hardware errors detected in {name} block
amdgpu {pci}: amdgpu: GPU reset begin!
Linux version {n}
-- Reboot --
Unable to determine the device handle for GPU{pci}: {text}
GPU {pci}
    Fabric
        State     : {text}
        Status  : {name}
    GPU Recovery Action : {text}
index, pci.bus_id, gpu_recovery_action, clocks_event_reasons.active
{n}, {pci}, {text}, {n}
t_s,gpu,util_pct,sbe_volatile_total
{n},{n},{n},{n}
#Entity XIDER
GPU {n}     {n}
gpu {n}: state={name} status={text}
DCGM_FI_DEV_XID_ERRORS{{gpu="{n}",UUID="{name}",pci_bus_id="{pci}"}} {n} {n}
$ systemctl is-active nvidia-fabricmanager
failed
{{"ts": {n}, "gpu": {n}, "xid": {n}}}
{{"source": "kmsg", "line": "NVRM: Xid (PCI:{pci}): {n}, x"}}
{{"probe": "{n}", "mode": "local", "state": "timeout"}}
{{"p2p_ok": false, "fabric_state": [{n}], "fabric_status": [null], "links": [{n}, {n}]}}
{{"pci": "{pci}", "incidents": [{{"xid": {n}}}]}}
{text}
{{
$ {name}
|   {n}  NVIDIA H100   On  |   {pci} Off |
| ERR!  ERR! |
{pci} 3D controller: NVIDIA Corporation x (rev ff)""".splitlines()
WRAPPERS = (
    "",
    "[ {n}.5] ",
    "[Sun Feb 22 16:24:18 2026] ",
    "Feb 22 16:24:18 n7 kernel: ",
    "Feb 22 16:24:18 n8 python3[7]: ",
    "3,{n},{n},-;",
    "2026-02-22T16:24:18.5+00:00 n7 kernel: ",
    "kern  :err   : [ {n}.1] ",
    "user  :err   : [ {n}.1] ",
    "<12>[ {n}.0] ",
)
numbers = st.one_of(st.sampled_from((0, 1, 13, 45, 48, 74, 79, 94, 95, 149, 154, 999)), st.integers(0, 10**9))


@st.composite
def lines(draw: st.DrawFn) -> str:
    """Draw a line of any supported kind, in any wrapper, filled with valid and invalid values."""
    words = {
        "n": draw(numbers),
        "pci": draw(st.sampled_from(PCI)),
        "name": draw(st.sampled_from(NAMES)),
        "text": draw(st.one_of(st.sampled_from(TEXTS), st.text(max_size=30))),
    }
    wrapper = draw(st.sampled_from(WRAPPERS))
    return wrapper.format(**words) + draw(st.sampled_from(FORMS)).format(**words)
