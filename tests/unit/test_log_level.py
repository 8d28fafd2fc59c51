"""GRIDCTL_LOG_LEVEL and GRIDAGENT_LOG_LEVEL in real processes, since they configure a whole process."""

import logging
import os
import re
import signal
import subprocess
import sys

import pytest

from gridagent.common.local.environment import carried_variables, variable_digests
from gridagent.runner.restarts.failure import describe
from gridctl.common.skipping import skip_if_refused
from gridctl.errors import ConfigError, Refused

CHAINED = "The above exception was the direct cause of the following exception:"
HEAD = r"[0-9-]{10} [0-9:,]{12} (DEBUG|INFO) grid[a-z.]+\[[0-9]+\]: "
SET_UP = """
import logging, sys
from gridagent.common.log_level import set_up_agent_log, trace_log
set_up_agent_log()
"""
EACH_LEVEL = """
trace_log.debug("at debug")
trace_log.info("at info")
logging.getLogger("gridagent.train").warning("at warning")
logging.getLogger("gridagent.train").error("at error")
"""


def python(*words, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_LOG_LEVEL")}
    command = [sys.executable, *words]
    return subprocess.run(
        command, env=environment | variables, capture_output=True, text=True, timeout=300, check=False
    )


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("", ["warning", "error"]),
        ("DEBUG", ["debug", "info", "warning", "error"]),
        ("Info", ["info", "warning", "error"]),
        ("warning", ["warning", "error"]),
        ("error", ["error"]),
    ],
)
def test_a_level_shows_each_line_once(value, shown):
    done = python("-c", SET_UP + "set_up_agent_log()" + EACH_LEVEL, GRIDAGENT_LOG_LEVEL=value)
    assert [line.rpartition("at ")[2] for line in done.stderr.splitlines()] == shown


def test_a_wrong_value_is_reported_once_and_ignored():
    done = python("-c", SET_UP + "set_up_agent_log()" + EACH_LEVEL, GRIDAGENT_LOG_LEVEL="loud")
    assert done.returncode == 0
    assert done.stderr.splitlines() == [
        "gridagent: ignoring GRIDAGENT_LOG_LEVEL='loud': set it to debug, info, warning or error",
        "at warning",
        "at error",
    ]


@pytest.mark.parametrize("value", ["", "debug"])
def test_a_script_keeps_its_own_logging(value):
    script = """
assert (logging.root.level, logging.root.handlers) == (logging.WARNING, [])
logging.basicConfig(stream=sys.stdout, level=logging.DEBUG, format="mine: %(message)s")
logging.debug("own line")
"""
    done = python("-c", SET_UP + script + EACH_LEVEL, GRIDAGENT_LOG_LEVEL=value)
    assert done.stdout.splitlines() == ["mine: own line", "mine: at warning", "mine: at error"]
    assert ("at debug" in done.stderr) == bool(value)


def test_a_closed_stderr_or_a_broken_argument_stops_nothing():
    script = """
class Broken:
    def __str__(self):
        raise RuntimeError
trace_log.debug("%s", Broken())
sys.stderr.close()
trace_log.debug("lost")
print("went on")
"""
    assert python("-c", SET_UP + script, GRIDAGENT_LOG_LEVEL="debug").stdout == "went on\n"


def test_secrets_libraries_and_control_characters_stay_out_of_the_log():
    script = """
logging.getLogger("httpx").info("a library's line")
try:
    raise OSError(sys.argv[1])
except OSError:
    trace_log.debug("%s", sys.argv[1], exc_info=True)
"""
    text = "POST https://hooks.example/T1/hunter1 token=hunter2 postgresql://ann:hunter3@db/x \x1b[2J"
    log = python("-c", SET_UP + script, text, GRIDAGENT_LOG_LEVEL="debug").stderr
    assert "OSError: POST https://hooks.example/[redacted]" in log
    assert [word for word in ("hunter", "library", "\x1b") if word in log] == []


@pytest.mark.parametrize(
    ("status", "ending"),
    [(1, "raise ValueError('bad batch')"), (3, "print('giving up', file=sys.stderr)"), (-signal.SIGABRT, "")],
)
def test_a_runner_finds_the_same_cause_at_any_level(status, ending):
    script = f"""
import atexit
def handled():
    try:
        raise RuntimeError("Connection closed by peer")
    except RuntimeError:
        trace_log.debug("handled", exc_info=True)
atexit.register(handled)
{ending}
"""
    quiet = python("-c", SET_UP + script).stderr
    verbose = python("-c", SET_UP + script, GRIDAGENT_LOG_LEVEL="debug").stderr
    assert "Connection closed by peer" in verbose
    assert describe(status, verbose, 0.0) == describe(status, quiet, 0.0)


def test_gridctl_prints_the_causes_before_its_message(tmp_path):
    missing = str(tmp_path / "file" / "folder")
    (tmp_path / "file").touch()
    words = ("-m", "gridctl", "watch")
    quiet = python(*words, GRIDCTL_HOME=missing)
    verbose = python(*words, GRIDCTL_HOME=missing, GRIDCTL_LOG_LEVEL="debug")
    assert_adds_only_the_causes(quiet, verbose, "NotADirectoryError")


def test_gridagent_prints_the_causes_before_its_message(tmp_path):
    (tmp_path / "agent.toml").write_text('node = "n1"\nlisten = "127.0.0.1:0"\n')
    (tmp_path / "launch").touch()
    words = ("-m", "gridagent", "exec", f"--home={tmp_path}", "--job=lm", "--", sys.executable, "-V")
    place = {"RANK": "0", "WORLD_SIZE": "1", "GRIDAGENT_LOGS": "0"}
    quiet = python(*words, **place)
    verbose = python(*words, **place, GRIDAGENT_LOG_LEVEL="debug")
    assert_adds_only_the_causes(quiet, verbose, "Error: [Errno")


def assert_adds_only_the_causes(quiet, verbose, cause):
    assert verbose.returncode == quiet.returncode != 0
    assert "Traceback" not in quiet.stderr
    assert cause in verbose.stderr.partition(CHAINED)[0]
    assert CHAINED in verbose.stderr
    assert verbose.stderr.endswith(quiet.stderr)
    assert re.sub(f"(?m)^{HEAD}.*\n", "", verbose.stderr) == quiet.stderr


def test_a_spare_takes_the_level_of_its_rank_and_is_not_compared_by_it():
    rank = {"GRIDAGENT_LOG_LEVEL": "debug", "GRIDCTL_LOG_LEVEL": "debug"}
    assert variable_digests(rank) == variable_digests({})
    assert carried_variables(rank, ()) == {"GRIDAGENT_LOG_LEVEL": "debug"}


def test_a_refused_action_is_logged_and_other_errors_pass(caplog):
    with caplog.at_level(logging.INFO):
        with skip_if_refused("aborting run r-1"):
            raise Refused("busy", "it has committed")
        with skip_if_refused("polling", repeats=True):
            raise Refused("busy", "again")
        with pytest.raises(ConfigError), skip_if_refused("reading"):
            raise ConfigError("damaged")
    assert caplog.messages == ["skipped aborting run r-1 (busy): 'it has committed'"]
