"""Diagnose CUDA and HIP errors in a program's own output.

Nothing here moves a job: the program has already ended, and the kernel log has more detail about the GPU. The
messages are those of cudaGetErrorString(), which PyTorch, JAX and NCCL print unchanged.
"""

import re
from collections.abc import Iterator, Sequence

from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.text import sought
from gridctl.model.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import clean, diagnosis_for_rule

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
    ("illegal memory access", "cuda.address"),
    ("device-side assert", "cuda.program"),
    ("misaligned address", "cuda.program"),
    ("illegal instruction", "cuda.program"),
    ("unspecified launch failure", "cuda.program"),
)
_WORDS = sought("CUDA", "Cuda", "HIP error", "Error 802")


def cuda_log(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Yield one diagnosis for each kind of error, however many ranks print it."""
    lines: dict[str, int] = {}
    first: dict[str, str] = {}
    for material in inputs:
        for line in log_lines(material, *_WORDS):
            match = _ERROR.search(line[:2000])
            rule = next((rule for words, rule in _RULE_BY_TEXT if match and words in match["what"]), "")
            if rule:
                lines[rule] = lines.get(rule, 0) + 1
                first.setdefault(rule, clean(line))
    for rule, count in lines.items():
        yield diagnosis_for_rule(rule, [first[rule]], raw_lines=count)
