"""`python -m gridctl.cli.docs` does the same as `python docs/generate`."""

import os
import runpy
import sys

if __name__ == "__main__":
    if not os.path.isdir("docs/generate"):
        sys.exit("there is no docs/generate here: run this at the top of gridctl's source tree")
    runpy.run_path("docs/generate", run_name="__main__")
