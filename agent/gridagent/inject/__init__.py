"""Code that runs inside the user's Python, which may be older than gridagent needs and may lack it.

It uses the standard library of Python 3.8, and of other packages only those that the script has imported.
`runner/hook.py` puts `boot/` on PYTHONPATH, and its `sitecustomize` loads this package without `gridagent`
itself. So write `from gridagent.inject.x import y` here: `import gridagent.inject.x` would need that too.
"""

import os
import sys

#: The only folder that goes on the user's path.
BOOT_FOLDER = os.path.join(os.path.dirname(__file__), "boot")


def put_on_path() -> None:
    """Have Python find the hook although a script has replaced PYTHONPATH. The .pth files call this."""
    sys.path.insert(0, BOOT_FOLDER)
