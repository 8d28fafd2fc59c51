"""Tell which environment variables a job reads. Pure."""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

_ACCESS = r"(?:environ(?:\.\w+\(|\[)|getenv\()\s*"
_USES_VARIABLES = re.compile(r"environ|getenv|envvar|BaseSettings|expandvars")
#: A name that is computed, as from a setting's own, or a search through all variables.
_COMPUTES_NAMES = re.compile(
    rf"{_ACCESS}(?:[^\"'\s]|[\"'][\w%{{}}]*[\"']\s*[+%.])|in (?:os\.)?environ\b|BaseSettings"
)
_ACCESSED = re.compile(rf"{_ACCESS}[\"'](\w+)[\"']|[\"'](\w+)[\"'] (?:not )?in (?:os\.)?environ")
_QUOTED = re.compile(r"[\"']([A-Z][A-Z0-9_]*)[\"']")
_PREFIX = re.compile(r"[\"']([A-Za-z][A-Za-z0-9_]*_)[\"'{%]")
#: As in a shell script, or in a settings file of Hydra.
_EXPANDED = re.compile(r"\$\{?(?:(?:oc\.)?env:)?([A-Za-z_]\w*)")
_SETTING = re.compile(r"(\w+)[\"']? *[:=]")
#: Native code reads these, or a library does during training, so nobody sees whether they are read.
_READ_UNSEEN = (
    *("PYTHON*", "LD_*", "GLIBC_*", "TZ", "*_NUM_THREADS", "OMP_*", "KMP_*", "GOMP_*", "MKL_*", "*BLAS*"),
    *("*DNN*", "ATEN_*", "*TORCH*", "CUDA_*", "CUTLASS_*", "NV*", "HIP*", "HSA_*", "ROC*", "MIOPEN_*"),
    *("*CCL_*", "GLOO_*", "UCX_*", "FI_*", "XLA_*", "TRITON_*", "FLASH_*", "NPY_*", "RAYON_*", "ARROW_*"),
    *("HF_*", "TOKENIZERS_*", "TRANSFORMERS_*", "ACCELERATE_*", "FSDP_*", "PL_*", "DS_*"),
    *("*ARRAY*", "SGE_TASK_ID", "LSB_JOBINDEX", "WANDB_SWEEP_*"),
)
#: A longer or an odd name is reported in another form, and many as one.
_PLAIN_NAME = re.compile(r"\w{1,63}", re.ASCII)


def may_be_read(name: str, variables_read: Iterable[str] | None) -> bool:
    """Return whether a variable may matter to a rank that reports these `SessionReport.variables_read`."""
    if variables_read is None or not _PLAIN_NAME.fullmatch(name):
        return True
    return is_among(name, (*variables_read, *_READ_UNSEEN))


def patterns_read_by(contents: Iterable[bytes], *, guesses: bool) -> set[str]:
    """Return the names of the variables that these files may read. A pattern ends in `*`.

    With `guesses`, code that computes names is taken to read one for each of its settings.
    """
    text = "\n".join(content.decode(errors="replace") for content in contents)
    found = set(_EXPANDED.findall(text))
    if _USES_VARIABLES.search(text):  # a helper of the script's may take the name
        found.update(_QUOTED.findall(text), map("".join, _ACCESSED.findall(text)))
    if _COMPUTES_NAMES.search(text):
        found.update(f"{prefix.upper()}*" for prefix in _PREFIX.findall(text))
        found.update(word.upper() for word in (_SETTING.findall(text) if guesses else ()))
    return found


def is_among(name: str, patterns: Iterable[str]) -> bool:
    """Return whether a variable has one of these names, or fits one of these patterns."""
    return any(fnmatchcase(name, one) if "*" in one else name == one for one in patterns)
