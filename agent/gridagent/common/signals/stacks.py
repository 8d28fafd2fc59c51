"""Find out where a hung task waits, from the call trace that the kernel prints after it.

Forms as printed by kernel/hung_task.c and the stack dumpers of x86 and arm64. The innermost frame that
belongs to a module, or that waits for I/O, decides; the task's name does not. Frames marked "?" are stale.
"""

import re

#: Without its module for code that is built in. "[<address>]" precedes it in kernels before 4.10.
FRAME = re.compile(
    r" {0,8}(?:\[<[0-9a-f]{1,16}>\] {1,2})?(?P<stale>\? )?(?P<function>[\w.]{1,128})"
    r"\+0x[0-9a-f]{1,8}/0x[0-9a-f]{1,8}(?: \[(?P<module>\w{1,56})(?: [0-9a-f]{1,64})?\])?"
)
GPU_MODULES = frozenset(
    ("nvidia", "nvidia_uvm", "nvidia_modeset", "nvidia_drm", "amdgpu", "amdkfd", "amd_sched", "amdttm")
)
_FILE_MODULES = frozenset(
    "nfs nfsv3 nfsv4 sunrpc rpcrdma lockd lustre ptlrpc osc mdc lov lmv obdclass lnet mmfs26 mmfslinux "
    "beegfs ceph libceph cifs wekafsio wekafsgw fuse netfs nvidia_fs".split()
)
_FILE_FUNCTIONS = ("nfs_", "nfs4_", "rpc_wait", "__rpc_execute", "fuse_", "request_wait_answer")
#: A page that is being read, or the lock of the address space that a reading thread holds. The GPU driver
#: waits for both when it pins the pages of a mapped file.
_PAGE_FUNCTIONS = (
    "io_schedule", "folio_wait", "wait_on_page", "__lock_page", "__folio_lock", "filemap_fault",
    "get_user_pages", "pin_user_pages", "os_lock_user_pages", "handle_mm_fault",
)  # fmt: skip
#: Modules that the GPU drivers call, and which say nothing themselves.
_HELPERS = frozenset(("amdkcl", "drm", "ttm", "gpu_sched", "drm_kms_helper", "nvidia_peermem"))
_BOTTOM = ("entry_SYSCALL", "ret_from_fork", "system_call_fastpath", "el0t_64_sync", "el0_svc")
#: Messages after which a trace belongs to something else.
_OTHER_TRACE = ("CPU: ", "NMI backtrace", "WARNING: ", "BUG: ", "watchdog: ", "Showing all locks")
_FRAMES_MAX = 96


class Trace:
    """The call trace of one hung task.

    `place` is where it waits: "" before the first frame, then driver, files (a network file system) or other.
    """

    def __init__(self, task: str, heading: str) -> None:
        self.task = task
        self.heading = heading  #: the message that reported the task
        self.place = ""
        self.frame = ""  #: the frame that decided
        self.done = False
        self._frames = 0
        self._for_page = False

    def feed(self, message: str) -> None:
        """Process the next kernel message."""
        frame = FRAME.match(message)
        if frame is None:
            self.done = message.lstrip().startswith(("</TASK>", *_OTHER_TRACE))
            return
        self._frames += 1
        self.done = self._frames >= _FRAMES_MAX
        function, module = frame["function"], frame["module"]
        if frame["stale"]:
            if not self.place and module in _FILE_MODULES:  # some kernels mark every frame so
                self.place = "other"
            return
        self.place = "other"
        self._for_page |= function.startswith(_PAGE_FUNCTIONS)
        if module in _FILE_MODULES or function.startswith(_FILE_FUNCTIONS):
            self.place = "files"
        elif module in GPU_MODULES and not self._for_page:
            self.place = "driver"
        elif (module is None or module in _HELPERS) and not function.startswith(_BOTTOM):
            return
        self.frame, self.done = frame[0].strip(), True
