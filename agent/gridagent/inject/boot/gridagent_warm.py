"""`python gridagent_warm.py FD SCRIPT ...`: a warm Python. See `../warm.py`."""

import sys

from gridagent.inject.warm import EXIT_NOT_WARM, main

if __name__ == "__main__":
    if "gridagent_hook" in sys.modules:  # the hook of an installed 0.4.0 has run, whose guards are not ours
        sys.exit(EXIT_NOT_WARM)
    main()
