"""Find out whose code has called an intercepted function: the script's, a library's or gridagent's."""

from __future__ import annotations

import sys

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
        for name in (
            *("callers", "child_commands", "first_start", "guard", "interception"),
            *("opened_files", "renames", "repeated_steps"),
        )
    ),
}
#: These add nothing to a file that they open for their caller, and keep no place in it.
_PLAIN_OPENERS = ("pathlib", "pandas", "numpy")


def is_called_by_gridagent() -> bool:
    """Return whether the call is gridagent's own, which no guard changes."""
    return _caller()[0].startswith("gridagent.")


def is_called_by_script() -> bool:
    """Return whether the call is of the user's own code, and not of an installed library."""
    module, file = _caller()
    return module == "__main__" or not (_is_installed(file) or module in ("", "tempfile"))


def is_scripts_own_open() -> bool:
    """Return whether the user's own code opens a file, and not `logging`, `gzip` or a library for it."""
    frame = calling_frame(_only_opens)
    module = frame.f_globals.get("__name__") or ""
    package = module.partition(".")[0]
    if module == "__main__":
        return True
    return not (
        _is_installed(frame.f_code.co_filename) or package in ("", "gridagent") or _passes_on(package)
    )


def _only_opens(module: str) -> bool:
    return module in _GUARD_MODULES or module.partition(".")[0] in _PLAIN_OPENERS


def _is_installed(file: str) -> bool:
    return "site-packages/" in file or "dist-packages/" in file


def _caller() -> tuple[str, str]:
    """Return the name and the file of the module for which an intercepted function works."""
    frame = calling_frame(_passes_on)
    module = frame.f_globals.get("__name__") or ""
    return ("", "") if _passes_on(module) else (module, frame.f_code.co_filename)


def _passes_on(module: str) -> bool:
    is_passing = module in _GUARD_MODULES or module.partition(".")[0] in _PASSTHROUGH_PACKAGES
    return is_passing and module != "tempfile"
