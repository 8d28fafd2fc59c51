"""The areas of .ci/areas.toml, and whether each has changed since it last passed."""

import fcntl
import hashlib
import re
import subprocess
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from support.ci.tables import read_table, write_table

TABLE = ".ci/areas.toml"
PASSED = ".ci/passed.txt"
_HEADING = (
    "For each area of areas.toml, a digest of the files with which it last passed. Written with RECORD=1."
)
_IMPORT = re.compile(r"^ *from (support[\w.]*) import (\([^)]*\)|.*)|^ *import (support[\w.]*)", re.M)
_TEST_FILE = re.compile(r"\btests/[\w/]+\.py")


@dataclass(frozen=True)
class Area:
    """Tests or a script, and the paths whose change makes CI run them."""

    watches: tuple[str, ...]
    tests: tuple[str, ...] = ()
    script: str = ""


def read_areas(root: Path) -> dict[str, Area]:
    table = tomllib.loads((root / TABLE).read_text(encoding="utf-8"))
    return {
        name: Area((*table["watches"], *row["watches"]), tuple(row.get("tests", ())), row.get("script", ""))
        for name, row in table["areas"].items()
    }


def is_named(file: str, paths: Iterable[str]) -> bool:
    """Return whether one of the paths is the file, or a folder above it."""
    return any(re.fullmatch(re.escape(path).replace(r"\*", "[^/]*") + "(/.*)?", file) for path in paths)


def area_of(file: str, areas: Mapping[str, Area]) -> str | None:
    return next((name for name, area in areas.items() if is_named(file, area.tests)), None)


def git(root: Path, *words: str, typed: str = "") -> str:
    return subprocess.run(
        ["git", *words], cwd=root, input=typed, capture_output=True, text=True, check=True
    ).stdout


def blob_ids(root: Path) -> dict[str, str]:
    """Return git's id of each file as it is now, committed or not."""
    listed = git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    files = sorted(file for file in set(listed) if (root / file).is_file())
    ids = git(root, "hash-object", "--stdin-paths", typed="\n".join(files)).split()
    return dict(zip(files, ids, strict=True))


def _imported_support(text: str) -> set[str]:
    """Return the files of tests/support/ that the imports in this source may mean."""
    modules = set()
    for package, names, plain in _IMPORT.findall(text):
        modules.add(package or plain)
        modules.update(f"{package}.{name}" for name in re.findall(r"\w+", names))
    return {f"tests/{module.replace('.', '/')}.py" for module in modules}


def watched_files(root: Path, area: Area, files: Iterable[str]) -> set[str]:
    existing = set(files)
    tests = {file for file in existing if is_named(file, area.tests)}
    if area.script:
        tests |= {area.script, *_TEST_FILE.findall((root / area.script).read_text(encoding="utf-8"))}
    watched = set()
    while unread := (tests & existing) - watched:
        watched |= unread
        for file in unread:
            if file.endswith(".py"):
                tests |= _imported_support((root / file).read_text(encoding="utf-8"))
    return watched | {file for file in existing if is_named(file, area.watches)}


def digests(root: Path) -> dict[str, str]:
    """Return a digest of each area's watched files. Outside a git repository there are none."""
    try:
        ids = blob_ids(root)
    except (FileNotFoundError, subprocess.CalledProcessError):
        return {}
    found = {}
    for name, area in read_areas(root).items():
        lines = [f"{ids[file]} {file}\n" for file in sorted(watched_files(root, area, ids))]
        found[name] = hashlib.sha256("".join(lines).encode()).hexdigest()[:16]
    return found


def unchanged_areas(root: Path) -> list[str]:
    """Return the areas whose files are those with which they last passed."""
    passed = read_table(root / PASSED)
    return [name for name, digest in digests(root).items() if passed.get(name) == digest]


def record_area(root: Path, name: str, digest: str | None) -> None:
    """Note that the area has passed with the files of this digest. None removes the note."""
    with (root / TABLE).open() as lock:  # CI runs its scripts side by side
        fcntl.flock(lock, fcntl.LOCK_EX)
        passed = read_table(root / PASSED)
        passed.pop(name, None)
        if digest:
            passed[name] = digest
        write_table(root / PASSED, _HEADING, passed)
