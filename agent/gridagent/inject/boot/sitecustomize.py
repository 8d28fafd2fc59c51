"""Python imports this at its start. It runs the hook, and then the site's own `sitecustomize`."""

import importlib
import importlib.machinery
import importlib.util
import os
import sys

_PACKAGE = "gridagent.inject"


def _load_package() -> None:
    """Load the package around this folder, without importing `gridagent`, which this Python may lack."""
    folder = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    file = os.path.join(folder, "__init__.py")
    loader = importlib.machinery.SourceFileLoader(_PACKAGE, file)
    spec = importlib.machinery.ModuleSpec(_PACKAGE, loader, origin=file, is_package=True)
    spec.submodule_search_locations = [folder]
    spec.has_location = True
    sys.modules[_PACKAGE] = importlib.util.module_from_spec(spec)
    loader.exec_module(sys.modules[_PACKAGE])
    _import_on_access(_PACKAGE, folder)


def _import_on_access(package: str, folder: str) -> None:
    """Load a package's subpackages now, and its modules when they are asked for as its attributes.

    An import statement that has to load a parent, or one of the names after `import`, would do that through
    `__import__`, which imports `gridagent` too.
    """
    names = os.listdir(folder)

    def get_module(name: str) -> object:
        if f"{name}.py" not in names or name.startswith("_"):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return importlib.import_module(f"{package}.{name}")

    vars(importlib.import_module(package))["__getattr__"] = get_module
    for name in names:
        if "." not in name and os.path.isfile(os.path.join(folder, name, "__init__.py")):
            _import_on_access(f"{package}.{name}", os.path.join(folder, name))


if __name__ == "sitecustomize":
    if _PACKAGE not in sys.modules:  # or the .pth file of an installed gridagent has loaded its own
        _load_package()
    _suffix = os.path.join("gridagent", "inject", "boot")
    sys.path[:] = [entry for entry in sys.path if not entry.endswith(_suffix)]
    if "gridagent_hook" not in sys.modules:  # or that of an installed 0.4.0 has run
        importlib.import_module(f"{_PACKAGE}.hook").start()
    _this = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ModuleNotFoundError as error:
        sys.modules[__name__] = _this
        if error.name != __name__:
            raise
