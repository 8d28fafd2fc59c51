"""Find out whose code has called an intercepted function: the script's, a library's or gridagent's."""

from __future__ import annotations

import sys
from pathlib import Path

from gridagent.inject.patching import calling_frame

#: These write on behalf of their caller.
_PASSTHROUGH_PACKAGES = {
    *getattr(sys, "stdlib_module_names", ("os", "shutil", "pathlib", "logging", "json", "contextlib")),
    *("numpy", "pandas", "matplotlib", "PIL"),
}
#: These lie between the caller and the function that it has called.
_GUARD_MODULES = {
    "gridagent.inject.patching",
    *(
        f"gridagent.inject.files.{name}"
        for name in ("callers", "child_commands", "first_start", "guard", "interception", "repeated_steps")
    ),
}


def is_called_by_gridagent() -> bool:
    """Return whether the call is gridagent's own, which no guard changes."""
    return _caller()[0].startswith("gridagent.")


def is_called_by_script() -> bool:
    """Return whether the call is of the user's own code, and not of an installed library."""
    module, file = _caller()
    is_installed = bool({"site-packages", "dist-packages"} & set(Path(file).parts))
    return module == "__main__" or not (is_installed or module in ("", "tempfile"))


def _caller() -> tuple[str, str]:
    """Return the name and the file of the module for which an intercepted function works."""
    frame = calling_frame(_passes_on)
    module = frame.f_globals.get("__name__") or ""
    return ("", "") if _passes_on(module) else (module, frame.f_code.co_filename)


def _passes_on(module: str) -> bool:
    is_passing = module in _GUARD_MODULES or module.partition(".")[0] in _PASSTHROUGH_PACKAGES
    return is_passing and module != "tempfile"
