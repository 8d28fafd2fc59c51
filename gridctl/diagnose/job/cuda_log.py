"""Diagnose CUDA and HIP errors in a program's own output.

Nothing here moves a job: the program has already ended, and the kernel log has more detail about the GPU. The
messages are those of cudaGetErrorString(), which PyTorch, JAX and NCCL print unchanged.
"""

import re
from collections.abc import Iterator, Sequence

from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import sought, understood
from gridctl.diagnose.job.messages import SOURCE_CODE
from gridctl.diagnose.job.places import Places, place_of
from gridctl.model.health.diagnosis import Diagnosis, InputText

_ERROR = re.compile(
    r"(?:(?:CUDA|Cuda|HIP)(?: runtime| driver| kernel)? (?:error|failure)|Error [0-9]{3}|CUDA_ERROR_\w{1,60})"
    r"[^\n]{0,40}?[: (']{1,3}(?P<what>[A-Za-z][^\n]{0,200})"
)
#: Error text -> rule; the first match wins.
_RULE_BY_TEXT = (
    ("uncorrectable ECC error", "cuda.memory"),
    ("uncorrectable NVLink error", "cuda.nvlink"),
    ("Invalid access of peer GPU memory over nvlink", "cuda.nvlink"),
    ("system not yet initialized", "cuda.fabric"),
    ("no CUDA-capable device is detected", "cuda.no-device"),
    ("unsupported display driver", "cuda.versions"),
    ("driver version is insufficient", "cuda.versions"),
    ("forward compatibility was attempted", "cuda.versions"),
    ("illegal memory access", "cuda.address"),
    ("device-side assert", "cuda.program"),
    ("misaligned address", "cuda.program"),
    ("illegal instruction", "cuda.program"),
    ("unspecified launch failure", "cuda.launch"),
    ("launch timed out and was terminated", "cuda.launch"),
)
#: What the GPU's runtime prints by itself. A failed NaN check is an assertion too, but means something else.
_RULE_BY_LINE = (
    (re.compile(r"Memory access fault by GPU node-[0-9]"), "cuda.address"),
    (re.compile(r"thread: \[[0-9,]{1,20}\] Assertion (?!.*isnan\()"), "cuda.program"),
)
#: With further texts, also torch's own: these count behind the words of any library.
_RULE_BY_RAISED_TEXT = (
    *_RULE_BY_TEXT,
    ("CUDA_ERROR_ECC_UNCORRECTABLE", "cuda.memory"),
    ("CUDA_ERROR_ILLEGAL_ADDRESS", "cuda.address"),
    ("CUDA_ERROR_SYSTEM_NOT_READY", "cuda.fabric"),
    ("No CUDA GPUs are available", "cuda.no-device"),
    ("No HIP GPUs are available", "cuda.no-device"),
    ("no ROCm-capable device is detected", "cuda.no-device"),
    ("Found no NVIDIA driver", "cuda.no-device"),
    ("no GPUs found", "cuda.no-device"),
    ("driver on your system is too old", "cuda.versions"),
    ("compiled with an unsupported toolchain", "cuda.versions"),
    ("CUDA driver is a stub library", "cuda.versions"),
    (") failed: Driver/library version mismatch", "cuda.versions"),
    ("error: initialization error", "cuda.no-context"),
    ("'initialization error'", "cuda.no-context"),
    ("CUDA driver initialization failed", "cuda.no-context"),
    ("CUDA unknown error - this may be", "cuda.no-context"),
    ("are busy or unavailable", "cuda.no-context"),
    ("CUDA_ERROR_LAUNCH_FAILED", "cuda.launch"),
    ("CUDA_ERROR_NO_DEVICE", "cuda.no-device"),
    ("CUDA_ERROR_NVLINK_UNCORRECTABLE", "cuda.nvlink"),
)
_RAISED = re.compile(
    r"\w(?:Error|Exception): |what\(\): |CUDA initialization: |CUDA_ERROR_|nvml\w+\(\) failed"
    r"|(?:CUDA|[Cc]uda|HIP|hip)\w{0,40}(?: \w{1,10})? ?(?i:error|fail)"
)
#: Monitors of Kubernetes and DCGM's tables quote the same texts, and have their own readers.
_QUOTED = re.compile(r"\s*(?:[|\"]|Warning  )")
_WORDS = sought(*(words for words, _ in _RULE_BY_RAISED_TEXT), "Memory access fault by GPU", "] Assertion ")
_TIMEOUT_WORDS = sought("DeepEP ", "CUDASymmetricMemory::", "launch timed out and was terminated")
_KERNEL_TIMEOUT = re.compile(
    r"DeepEP (?:error: .{0,100}|(?:\w{1,20} ){0,4})timeout|CUDASymmetricMemory::.{0,300}microseconds"
    r"|launch timed out and was"
)


def cuda_log(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Yield one diagnosis for each kind of error, however many ranks print it."""
    places = Places()
    for input_text in inputs:
        for rule, line in cuda_errors(input_text):
            understood(line)
            places.add(rule, line, place_of(line))
    return places.diagnoses()


def cuda_errors(input_text: InputText) -> Iterator[tuple[str, Line]]:
    """Yield the lines with a known error, each with its rule.

    A kernel that gives up waiting for a peer ends itself with a trap, which CUDA reports like a bug.
    """
    timeouts = (
        line for line in log_lines(input_text, *_TIMEOUT_WORDS) if _KERNEL_TIMEOUT.search(line, 0, 2000)
    )
    timeout = next(timeouts, None)
    for line in log_lines(input_text, *_WORDS):
        rule = cuda_error_in(line)
        if rule in ("cuda.address", "cuda.program") and timeout and timeout.number <= line.number:
            rule = "cuda.launch"
        if rule:
            yield rule, line


def cuda_error_in(line: str) -> str:
    """Return the rule for a line; "" if it has no known error."""
    match = _ERROR.search(line[:2000])
    rule = next((rule for words, rule in _RULE_BY_TEXT if match and words in match["what"]), "")
    if rule := rule or next((rule for form, rule in _RULE_BY_LINE if form.search(line, 0, 2000)), ""):
        return rule
    raised = _RAISED.search(line, 0, 2000)
    if not raised or _QUOTED.match(line) or ("what():" not in line and SOURCE_CODE.match(line)):
        return ""
    return next((rule for words, rule in _RULE_BY_RAISED_TEXT if words in line[raised.start() :]), "")
