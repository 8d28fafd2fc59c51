"""Tell the user of any command what is wrong in the home's files, on stderr."""

import os
import sys
from collections.abc import Callable

from gridctl.cli.output import print_notice
from gridctl.errors import ConfigError
from gridctl.home import Home

SHOWN_MAX = 5


def warn(home: Home, shown: set[str]) -> Callable[[], None]:
    """Print the warnings that are not in `shown`, and add them to it.

    Returns a function to call when the command ends. It reports the unusable files that the command itself
    has not complained of.
    """
    if not os.path.isdir(home.config) or _checked(home):
        return lambda: None
    from gridctl.control.config_check import config_problems

    problems = config_problems(home)
    new = [text for text in problems.warnings if text not in shown]
    shown.update(new)
    for text in new[:SHOWN_MAX]:
        print_notice(f"gridctl: warning: {text}")
    if len(new) > SHOWN_MAX:
        print_notice(f"gridctl: warning: and {len(new) - SHOWN_MAX} more; `gridctl doctor` lists them")

    def at_end() -> None:
        failure = sys.exception()
        for text in problems.errors:
            if text not in shown and not (isinstance(failure, ConfigError) and text in str(failure)):
                print_notice(f"gridctl: warning: {text} (the file is not in force until this is fixed)")
            shown.add(text)

    return at_end


def _checked(home: Home) -> bool:
    """Return whether the controller has found these files in order; a large fleet.toml is slow to parse."""
    try:
        return home.checked_file.read_bytes() == home.config_stamp().encode()
    except OSError:
        return False
