"""The files of a home as people write them: what loads, and what the errors and warnings say."""

import importlib
import json
import re
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.config.files import load_fleet, load_policy
from gridctl.control.config_check import config_problems, config_warnings, incident_kinds
from gridctl.home import Home
from gridctl.model.policy import Policy
from gridctl.model.recovery import ladder
from gridctl.notify.config import load

HEAD = '[fleet]\nname = "f"\n'
NODES = "".join(
    f'[[node]]\nname = "gpu-00{n}"\nurl = "https://127.0.0.1:{n}"\nrack = "r{(n + 1) // 2}"\n'
    for n in (1, 2, 3, 4)
)
FLEET = HEAD + NODES  # 18 lines
RECEIVER = '[[receiver]]\nname = "page"\nkind = "webhook"\nurl = "http://127.0.0.1:1"\n'
ROUTE = RECEIVER + '[[route]]\nname = "a"\nreceivers = "page"\n'  # 7 lines


def home_with(folder: Path, **files: str) -> Home:
    for name, text in ({"fleet": FLEET} | files).items():
        (folder / f"{name}.toml").write_text(text)
    return Home.at(folder)


def gridctl(home: Home, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    command, environment = [sys.executable, "-m", "gridctl", *words], {"GRIDCTL_HOME": str(home.config)}
    return subprocess.run(command, env=environment, input=stdin, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("file", "text", "says"),
    [
        (
            "fleet",
            FLEET + '[[switches]]\nname = "s"',
            "line 19: ignoring unknown key 'switches'; did you mean [[switch]]?",
        ),
        ("fleet", FLEET + '[[Nodes]]\nname = "s"', "did you mean [[node]]?"),
        ("fleet", FLEET + "[SLURM]", "did you mean [slurm]?"),
        (
            "fleet",
            FLEET + "racks = 'r'",
            "line 19: ignoring unknown key 'racks' in [[node]]; did you mean 'rack'?",
        ),
        ("fleet", FLEET + "spare-job = 'x'", "'spare_job' belongs under [slurm]"),
        ("fleet", "auto = true\n" + FLEET, "line 1: ignoring unknown key 'auto'; it belongs in policy.toml"),
        ("fleet", FLEET + "colour = 1", "valid keys: name, url, rack"),
        (
            "fleet",
            FLEET + '[[switch]]\nname = "s"\nnodes = "gpu-[003-006]"',
            "line 21: switch 's' has unknown nodes: gpu-[005-006]",
        ),
        ("fleet", FLEET + '[[switch]]\nname = "s"\nnodes = ["gpu001", "gpu-002"]', "did you mean 'gpu-001'?"),
        (
            "fleet",
            FLEET + '[[zone]]\nname = "z"\ncapacity_w = 1\n' * 2,
            "line 23: zone 'z' is defined more than once",
        ),
        (
            "fleet",
            FLEET.replace("https://127.0.0.1:2", "gpu-002:7443"),
            "line 9: node 'gpu-002' is unreachable",
        ),
        ("fleet", FLEET.replace(":2", ":1"), "has the same url as 'gpu-001'"),
        (
            "policy",
            "\nplan_expiry_s = -5",
            "line 2: plan_expiry_s must be from 0.001 to 2,592,000, not -5; using the default, 300",
        ),
        (
            "policy",
            "[caps]\njob_hour = 99999999",
            "job_hour in [caps] must be from 0 to 1,000,000, not 99999999; using 1,000,000",
        ),
        ("polcy", "", "is not read; did you mean policy.toml?"),
        ("notify", ROUTE + f"match.node = '{'n[1-131072],' * 300}'", "line 8: routes are not checked"),
        ("notify", RECEIVER, "no receiver is ever notified"),
        (
            "notify",
            ROUTE + "match = {node = 'gpu-[005-008]'}",
            "line 8: route 'a' can match nothing: no node matches",
        ),
        (
            "notify",
            ROUTE + "match = {node = 'gpu-[003-006]'}",
            "matches less than it names: no node matches 'gpu-[005-006]'",
        ),
        (
            "notify",
            ROUTE + "match = {rack = 'R1'}",
            "can match nothing: no rack matches 'R1'; did you mean 'r1'?",
        ),
        ("notify", ROUTE + "match = {rack = 'r1', node = 'gpu-004'}", "its nodes are in other racks"),
        ("notify", ROUTE + "match = {severity = 'info'}", "its severity_min allows warning, critical, fatal"),
        ("notify", ROUTE + "match = {kind = 'gpu-lost'}", "did you mean 'gpu_lost'?"),
        ("notify", ROUTE + "match = {owner = 'ann'}", "define it in an [[owner]]"),
        (
            "notify",
            ROUTE + "[[route]]\nname = 'b'\nseverity_min = 'fatal'",
            "line 8: route 'b' can match nothing: route 'a' comes first",
        ),
        (
            "notify",
            ROUTE + "match.node = 'gpu*'\n[[route]]\nname = 'b'\nmatch.node = 'gpu-[001-002]'",
            "route 'a' comes first",
        ),
    ],
    ids=lambda text: text[-24:],
)
def test_warnings(tmp_path: Path, file: str, text: str, says: str) -> None:
    errors, (warning,) = config_problems(home_with(tmp_path, **{file: text}))
    assert not errors
    assert warning.startswith(f"{tmp_path / file}.toml")
    assert says in warning


@pytest.mark.parametrize(
    ("file", "text", "says"),
    [
        (
            "fleet",
            FLEET.replace("[fleet]", "[Fleet]"),
            "line 1: missing [fleet]; is 'Fleet' a misspelling of it?",
        ),
        (
            "fleet",
            HEAD + "[node]\nname = 'n'",
            "line 3: there may be several node tables: begin each with [[node]]",
        ),
        ("fleet", FLEET + "[[slurm]]", "write it with single brackets"),
        (
            "fleet",
            FLEET + "[slurm]\nread_only = true",
            "line 20: unknown key 'read_only' in [slurm]; it belongs under [fleet]",
        ),
        (
            "fleet",
            FLEET + "[[switch]]\nname = 's'\nnodes = 'n[2-1]'",
            "line 21: nodes of switch 's': the range 2-1",
        ),
        (
            "fleet",
            FLEET + "[[switch]]\nname = 's'\nnodes = 'n[1-131072]'\n" * 300,
            "line 24: all switches together",
        ),
        ("policy", "Require-Same-Rack = true", "did you mean 'require_same_rack'?"),
        ("policy", "plan_expiry = '5m'", "did you mean 'plan_expiry_s'?"),
        (
            "policy",
            "[caps]\nauto = true",
            "line 2: unknown key 'auto' in [caps]; it belongs at the top of the file",
        ),
        ("policy", "[policy]\nauto = true", "its key 'auto' belongs at the top of the file"),
        ("policy", "node_day = 2", "it belongs under [caps]"),
        ("policy", "readonly = true", "'read_only' belongs under [fleet] in fleet.toml"),
        ("policy", "auto = 'yes'", 'auto must be true, false or "unattended", not'),
        ("policy", "require_same_rack = 'yes'", "must be true or false, not text in quotes"),
        ("policy", "window_h = '1:30'", "window_h: ambiguous duration"),
        ("policy", "[history]\nminutes_d = -1", "line 2: minutes_d in [history] must be above 0, not -1"),
        ("notify", ROUTE.replace("[[route]]", "[[routes]]"), "did you mean [[route]]?"),
        (
            "notify",
            ROUTE.replace("webhook", "WebHook"),
            "line 3: kind in [[receiver]] cannot be 'WebHook'; did you mean 'webhook'?",
        ),
        (
            "notify",
            ROUTE + "match = {nodes = 'n'}",
            "line 8: route a: unknown label nodes in match; did you mean 'node'?",
        ),
        ("notify", ROUTE + "after_s = 5", "it belongs under [[route.escalate]]"),
    ],
    ids=lambda text: text[-24:],
)
def test_errors(tmp_path: Path, file: str, text: str, says: str) -> None:
    (error,) = config_problems(home_with(tmp_path, **{file: text})).errors
    assert error.startswith(f"{tmp_path / file}.toml")
    assert says in error


@pytest.mark.parametrize(
    ("text", "read_only"),
    [
        ("read_only = true\n" + FLEET, True),
        (FLEET + "read_only = true", True),
        (HEAD + "readonly = true", True),
        (HEAD + "Read-Only = 'yes'", True),
        (HEAD + "read_only = false\nraed_only = 1", True),
        (HEAD + "mode = 'read-only'", True),
        (FLEET + "[settings]\nread_only = true", True),
        (HEAD + "readonly = false", False),
        (HEAD + "ready = true", False),
    ],
)
def test_a_slip_in_read_only_does_not_let_gridctl_act(tmp_path: Path, text: str, read_only: bool) -> None:
    home = home_with(tmp_path, fleet=text)
    assert load_fleet(home).fleet.read_only == read_only
    assert ("is taken as read_only = true" in config_warnings(home)[0]) == read_only


def numbers(struct: msgspec.Struct, table: str = "") -> list[str]:
    found = []
    for name, value in msgspec.structs.asdict(struct).items():
        if isinstance(value, msgspec.Struct):
            found += numbers(value, f"{name}.")
        elif type(value) in (int, float):
            found.append(table + name)
    return found


@pytest.mark.parametrize("value", ["-5", "nan", "inf", "1e300", "9" * 400])
def test_no_number_of_the_policy_is_absurd_in_silence(tmp_path: Path, value: str) -> None:
    for key in numbers(Policy()):
        errors, warnings = config_problems(home_with(tmp_path, policy=f"{key} = {value}"))
        assert key.rpartition(".")[2] in " ".join(errors + warnings)


def test_durations_are_converted_to_the_unit_of_the_key(tmp_path: Path) -> None:
    text = "plan_expiry_s = '1h30m'\nwindow_h = '1-12:00:00'\nrecovery_h = 00:30:00\nslo.pause_ms = '2s'"
    policy = load_policy(home_with(tmp_path, policy=text))
    assert (policy.plan_expiry_s, policy.window_h, policy.recovery_h, policy.slo.pause_ms) == (
        5400,
        36,
        0.5,
        2000,
    )


@pytest.mark.parametrize(
    "match",
    ["node = 'gpu-[001-002]'", "node = 'gpu-001, gpu-002'", "node = ['gpu-001', '*2']", "rack = 'r1,r9*'"],
)
def test_hostlists_and_lists_match(tmp_path: Path, match: str) -> None:
    config = load(home_with(tmp_path, notify=f"{ROUTE}match = {{{match}}}").notify_file)
    labels = [{"severity": "fatal", "node": f"gpu-00{n}", "rack": f"r{(n + 1) // 2}"} for n in (1, 2, 3, 4)]
    assert [config.route_for(one) is not None for one in labels] == [True, True, False, False]


def test_a_rack_is_unknown_only_if_every_nodes_rack_is_known(tmp_path: Path) -> None:
    home = home_with(tmp_path, fleet=FLEET.replace('"r2"', '""'), notify=ROUTE + "match.rack = 'r7'")
    assert config_warnings(home) == []
    assert config_warnings(home, {"gpu-003": "r7", "gpu-004": "r7"}) == []
    assert "can match nothing" in config_warnings(home, {"gpu-003": "r2", "gpu-004": ""})[0]


def test_no_kind_that_a_detector_names_counts_as_unknown() -> None:
    root, named = Path(__file__).parents[2], set()
    # The ladder maps their kinds to those of incidents.
    troubles = {root / "gridctl/detect/job" / name for name in ("faults.py", "silence.py", "lost_nodes.py")}
    for path in set((root / "gridctl/detect").rglob("*.py")) - troubles:
        module = importlib.import_module(".".join(path.relative_to(root).with_suffix("").parts))
        for word, constant in re.findall(r'\bkind=(?:"(\w+)"|([A-Z_]+)\b)', path.read_text()):
            named.add(word or getattr(module, constant))
    named |= {*ladder.KINDS, "protection_lost"}
    assert "job_died" in named
    assert named - incident_kinds() <= {"healthy", "suspect", "faulty", "blind"}, "only verdicts may be left"


@settings(deadline=None)
@given(st.lists(st.text("gpu-012[]*?,! ^\\&~", min_size=1, max_size=10), min_size=2, max_size=2))
def test_no_pattern_breaks_the_check(tmp_path_factory: pytest.TempPathFactory, patterns: list[str]) -> None:
    routes = "".join(f"[[route]]\nname = '{n}'\nmatch.node = '{text}'\n" for n, text in enumerate(patterns))
    errors, _ = config_problems(home_with(tmp_path_factory.mktemp("home"), notify=routes))
    assert bool(errors) == (not all(map(str.strip, patterns)))


def test_the_manuals_example_gets_no_warning(tmp_path: Path) -> None:
    page = (Path(__file__).parents[2] / "docs/deploy/paging.md").read_text()
    example = page.split("```")[1].partition("\n")[2]
    home = home_with(tmp_path, notify=example)
    assert config_problems(home) == ([], [])


def test_doctor_lists_the_warnings(tmp_path: Path) -> None:
    done = gridctl(home_with(tmp_path, notify=ROUTE + "match.node = 'n9'"), "doctor", "-o", "json")
    (check,) = (check for check in json.loads(done.stdout) if check["what"] == "config")
    assert (check["state"], "can match nothing" in check["text"], done.stderr) == ("warn", True, "")


def test_files_that_the_controller_found_in_order_are_checked_again_after_an_edit(tmp_path: Path) -> None:
    home = home_with(tmp_path)
    home.checked_file.write_text(home.config_stamp())
    assert gridctl(home, "policy", "show", "79").stderr == ""
    home_with(tmp_path, fleet=FLEET + "racks = 'r'")
    assert "did you mean 'rack'?" in gridctl(home, "policy", "show", "79").stderr


def test_commands_warn_once_on_stderr(tmp_path: Path) -> None:
    home = home_with(tmp_path, policy="plan_expiry_s = -5", notify="[[routes]]")
    done = gridctl(home, "policy", "show", "79", "-o", "json")
    assert (done.returncode, json.loads(done.stdout)["xid"]) == (0, 79)
    twice = gridctl(home, "tui", "--plain", stdin="policy show 79\npolicy show 48\n")
    for said in (done.stderr, twice.stderr):
        assert (said.count("plan_expiry_s"), said.count("[[route]]")) == (1, 1)
    broken = gridctl(home_with(tmp_path, policy="atuo = true"), "policy", "list")
    assert (broken.returncode, broken.stderr.count("did you mean 'auto'?")) == (2, 1)


@pytest.mark.parametrize(
    "words",
    [
        ["slurm", "drain", "n[1-", "--dry-run"],
        ["maintain", "plan", "--window", "now+1h", "--nodes", "n" + "[1-131072]" * 300],
        ["record", "--out", "x.jsonl", "--node", "n[2-1]"],
        ["notify", "silence", "node=n[2-1]", "--for", "1h30m", "--yes", "--reason", "r"],
    ],
    ids=lambda words: words[0],
)
def test_a_bad_hostlist_is_a_usage_error(tmp_path: Path, words: list[str]) -> None:
    done = gridctl(Home.at(tmp_path), *words)
    assert (done.returncode, "hostlist" in done.stderr) == (2, True)
