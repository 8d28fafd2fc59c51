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
    # An import statement that has to load a subpackage first would import `gridagent` too.
    for name in os.listdir(folder):
        if os.path.isfile(os.path.join(folder, name, "__init__.py")):
            importlib.import_module(f"{_PACKAGE}.{name}")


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
