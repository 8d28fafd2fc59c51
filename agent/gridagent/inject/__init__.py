"""Code that runs inside the user's Python, which may be older than gridagent needs and may lack it.

It uses the standard library of Python 3.8 only. `runner/hook.py` puts this folder on PYTHONPATH.
"""

import os
import sys


def put_on_path() -> None:
    """Have Python find the hook although a script has replaced PYTHONPATH. The .pth files call this."""
    sys.path.insert(0, os.path.dirname(__file__))
