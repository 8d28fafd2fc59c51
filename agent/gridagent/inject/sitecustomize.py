"""Python imports this at its start. It runs the hook, and then the site's own `sitecustomize`."""

import importlib
import os
import sys

if __name__ == "sitecustomize":
    _hook = importlib.import_module("gridagent_hook")
    _collectives = importlib.import_module("gridagent_collectives")
    _phases = importlib.import_module("gridagent_phases")
    _status = importlib.import_module("gridagent_status")
    _loading = importlib.import_module("gridagent_levels.loading")
    # An installed gridagent may have added a folder like this one.
    _suffix = os.path.join("gridagent", "inject")
    sys.path[:] = [entry for entry in sys.path if not entry.endswith(_suffix)]
    _hook.start(lambda: _collectives.start_reporting(_phases), _status.watch_exit, _loading.Loader)
    _this = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ModuleNotFoundError as error:
        sys.modules[__name__] = _this
        if error.name != __name__:
            raise
