"""Read the training command without running it: what identifies it, and whether its ranks can move live."""

import ast
import contextlib
import hashlib
import importlib.metadata
import itertools
import os
import re
import shutil
import subprocess
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gridagent.common.local.environment import ALWAYS_COMPARED, identifying_digests
from gridagent.common.read_variables import patterns_read_by
from gridagent.common.script import is_direct, is_python, script_args
from gridagent.inject.constants import LIGHTNING, TRAINER
from gridagent.inject.frameworks import FRAMEWORKS
from gridagent.runner.hook import is_own_python
from gridagent.runner.placement.command import starts_launcher
from gridagent.wire.levels import SESSION
from gridctl import __version__
from gridctl.errors import UsageError

#: For a wrapper or a library, whose process shows only at run time whether it has an adapter or a `Session`.
UNKNOWN = "unknown"
#: Package -> the trainer with an adapter that it has or builds on.
_FRAMEWORKS = {package: one for one in FRAMEWORKS for package in (*one.packages, *one.built_on_by)}
#: Many libraries also name a framework in the extras for their own tests.
_TRAINING_EXTRAS = ("torch", "train")
_TRAINER = re.compile("Trainer|LightningCLI")
#: A script that chooses where its ranks meet would wait there for ever for the launcher's store.
_OWN_MEETING = re.compile(
    rb"MASTER_(PORT|ADDR)(.\]\s*=[^=]|=|.:)|tcp://|init_method\s*=\s*(?!.env://)|\.bind\(|create_server\(|spawn\("
)
_CONFIG_ENDINGS = (".yaml", ".yml", ".toml", ".gin", ".cfg", ".ini")
_FILES_MAX, _FILE_BYTES_MAX = 300, 4 << 20
_OUTPUT = re.compile("out|log|save|result|report")
_QUOTED_PATH = re.compile(r"""["']([\w./-]{1,200})["']""")
_HYDRA_FOLDER = re.compile(rb"""config_path *= *["']([\w./-]{1,200})["']""")
_WRITES = re.compile(r"""["'][wax][bt+]?["']|dump|save|write|copy""")
_PROBE_S = 120.0


@dataclass(frozen=True)
class Script:
    """What is known of the command before it runs."""

    command: list[str]
    name: str  #: the default name of its job
    files: dict[str, str]  #: its code and configuration -> a digest of each
    variables: dict[str, str]  #: those that tell the jobs of an array or a sweep apart
    framework: (
        str  #: Trainer, Lightning, torchtitan, `SESSION`, `UNKNOWN`, or "" if its ranks can only be restarted
    )
    python: str  #: the interpreter for its runners
    read_variables: dict[str, str] = field(default_factory=dict)  #: that its files read -> a digest of each
    can_share_store: bool = False  #: it uses torch, and leaves it to the launcher where its ranks meet
    calls_backward: bool = False  #: in its own code, as a plain loop does
    settings: dict[str, str] = field(default_factory=dict)  #: files that its code names -> a digest of each

    def changed_files(self) -> list[str]:
        """Return those of its files that are not as they were at the launch."""
        then = self.files | self.settings
        now = _digests({path: content for path in then if (content := _content(Path(path))) is not None})
        return sorted(path for path, digest in now.items() if digest != then[path])

    @property
    def python_with_torch(self) -> str:
        return self.command[0] if is_direct(self.command) else self.python

    @property
    def digest(self) -> str:
        parts = (self.command, sorted(self.files.items()), sorted(self.variables.items()))
        return hashlib.sha256(ascii(parts).encode()).hexdigest()


def rank_command(
    words: Sequence[str], *, is_module: bool, no_python: bool, runs_path: bool = False
) -> list[str]:
    """Return what each rank runs. As under torchrun, a script needs no `python`. Raises `UsageError`."""
    if not words:
        raise UsageError("name the command that each rank runs: `gridctl launch -- python train.py`")
    if is_module and no_python:
        raise UsageError("--module runs Python, and --no-python does not: omit one")
    python = os.environ.get("PYTHON_EXEC", sys.executable)
    is_script = runs_path or (not no_python and _is_script(words[0]))
    if (is_module or is_script or no_python) and words[1:2] == ["--"]:  # torchrun's parser takes it
        words = [words[0], *words[2:]]
    if is_module and not runs_path:
        return [python, "-m", *words]
    command = [python, *words] if is_script else list(words)
    if launcher := " ".join(starts_launcher(command)):
        raise UsageError(
            f"`gridctl launch` takes the place of {launcher}: give it the flags, and after -- one rank's"
            " command, such as `python train.py`"
        )
    if shutil.which(command[0]) is None:
        raise UsageError(
            f"cannot run {command[0][:200]!r}: there is no such program, or it is not executable"
        )
    script = script_args(command)[:1] if is_python(command[0]) else []
    if script not in ([], ["-m"]) and not os.path.exists(script[0]):
        raise UsageError(f"{script[0]} does not exist: give the script's path from this folder")
    return command


def _is_script(word: str) -> bool:
    """Return whether torchrun's Python must run it, since it is no program."""
    if word.endswith(".py"):
        return True
    if program := shutil.which(word):
        return not (_content(Path(program), 4) or b"#!").startswith((b"#!", b"\x7fELF"))
    return not word.endswith(".sh") and (os.path.isfile(word) or os.path.isfile(f"{word}/__main__.py"))


def inspect(command: list[str], environ: Mapping[str, str]) -> Script:
    """Read the script, the user's own modules that it imports, and the files that its arguments name."""
    words = script_args(command) if is_python(command[0]) else []
    is_module = words[:1] == ["-m"]
    if is_module:
        roots = [Path(), *map(Path, sys.path)]
        entries = [*_module_files(words[1], roots), *_module_files(f"{words[1]}.__main__", roots)]
        name = words[1].rpartition(".")[2]
    else:
        entries = [Path(word) for word in command if word.endswith(".py")]
        scripts = [*entries, *(Path(word) for word in command if word.endswith(".sh"))]
        name = (scripts[0] if scripts else Path(words[0] if words else command[0])).stem
        if not entries and words:
            entries = [Path(words[0])]
    sources = _own_sources(entries, words[1] if is_module else "", environ)
    files = {str(path): content for path, (content, _) in sources.items()}
    files |= {path: content for path in _named_files(command) if (content := _content(Path(path)))}
    settings = _settings_named_in(sources)
    readers = [*files.values(), *settings.values(), *_hydra_settings(sources)]
    patterns = "|".join(pattern.replace("*", ".*") for pattern in ALWAYS_COMPARED)
    return Script(
        command=command,
        name=re.sub("[^A-Za-z0-9_.-]+", "_", name)[:36].strip("._-") or "job",
        files=_digests(files),
        settings=_digests(settings),
        variables={key: value for key, value in environ.items() if re.fullmatch(patterns, key)},
        framework=_framework(sources) or ("" if words else UNKNOWN),
        python=_runners_python(command[0], environ) if words else sys.executable,
        read_variables=identifying_digests(environ, patterns_read_by(readers, guesses=True)),
        calls_backward=any(b".backward(" in content for content, _ in sources.values()),
        can_share_store=is_direct(command) and _can_share_store(sources),
    )


def may_be_plain_loop(script: Script) -> bool:
    """Return whether nothing shows that it has a `Session`, or a trainer whose adapter fits all releases."""
    if script.framework in (TRAINER, LIGHTNING):  # that is only a guess from its imports
        return script.calls_backward
    return script.framework != SESSION


def count_ranks(text: str, python: str) -> int:
    """Return the number that --nproc-per-node stands for. Raises `UsageError`."""
    if re.fullmatch("[0-9]{1,4}", text) and 1 <= int(text) <= 1024:
        return int(text)
    if text not in ("auto", "gpu", "cpu", "xpu"):
        raise UsageError(f"invalid --nproc-per-node {text[:40]!a}: give a number from 1 to 1024, gpu or auto")
    code = f"from torch.distributed.run import determine_local_world_size as f; print(f({text!r}))"
    done = _run_python(python, code)
    if done.returncode:
        why = done.stderr.strip().rpartition("\n")[2]
        raise UsageError(f"cannot count the devices for --nproc-per-node {text} ({why}): give a number")
    return int(done.stdout.split()[-1])


def numa_cpus(mode: str, ranks: int, python: str) -> list[list[int]]:
    """Return the CPUs to which torchrun's --numa-binding would bind each local rank. Raises `UsageError`."""
    code = (
        "import torch.numa.binding as b\n"
        f"options = b.NumaOptions(affinity_mode=b.AffinityMode({mode!r}))\n"
        "find = b._get_logical_cpus_to_bind_to\n"
        f"print([sorted(find(gpu_index=index, numa_options=options)) for index in range({ranks})])"
    )
    done = _run_python(python, code)
    if done.returncode:
        why = done.stderr.strip().rpartition("\n")[2]
        raise UsageError(
            f"cannot honour --numa-binding {mode}, since torch finds no CPUs for it ({why}): omit it"
        )
    return list(ast.literal_eval(done.stdout.strip().rpartition("\n")[2]))


def _runners_python(program: str, environ: Mapping[str, str]) -> str:
    """Return the Python for the runners: the script's own if that has this gridagent."""
    code = "import gridagent; print(gridagent.__version__)"
    if is_own_python(program) or _run_python(program, code, environ).stdout.strip() == __version__:
        return shutil.which(program) or sys.executable
    return sys.executable


def _run_python(
    python: str, code: str, environ: Mapping[str, str] = os.environ
) -> "subprocess.CompletedProcess[str]":
    command = [python, "-c", code]
    try:
        return subprocess.run(
            command,
            env=environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_PROBE_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return subprocess.CompletedProcess(command, 1, "", str(error))


def _named_files(command: Sequence[str]) -> Iterator[str]:
    """Yield the arguments that name settings. Others may name what the script itself writes."""
    for before, word in zip(["", *command], command, strict=False):
        option, _, path = word.rpartition("=")
        is_output = _OUTPUT.search(option or (before if before[:1] == "-" else ""))
        if (path.endswith(".sh") or _is_settings(path, option or before)) and not is_output:
            yield path


def _is_settings(path: str, option: str = "") -> bool:
    is_named_so = bool(re.search("conf|cfg|deepspeed", f"{option} {path}"))
    return path.endswith(_CONFIG_ENDINGS) or (path.endswith(".json") and is_named_so)


def _settings_named_in(sources: Mapping[Path, tuple[bytes, set[str]]]) -> dict[str, bytes]:
    """Return the settings files whose paths stand in the code, but none that it may write itself."""
    read, written = set[str](), set[str]()
    for content, _ in sources.values():
        for line in content.decode(errors="replace").splitlines():
            paths = filter(_is_settings, _QUOTED_PATH.findall(line))
            (written if _WRITES.search(line) else read).update(paths)
    own = (path for path in read - written if not _OUTPUT.search(os.path.dirname(path)))
    return {path: found for path in own if (found := _content(Path(path)))}


def _hydra_settings(sources: Mapping[Path, tuple[bytes, set[str]]]) -> list[bytes]:
    """Return the files from which Hydra composes settings. An edit does not count: few of them are used."""
    folders = [
        path.parent / os.fsdecode(name)
        for path, (content, _) in sources.items()
        for name in _HYDRA_FOLDER.findall(content)
    ]
    # A folder such as "." may hold data sets and the outputs of earlier runs.
    files = (
        file for folder in folders for pattern in ("*.yaml", "*/*.yaml") for file in folder.glob(pattern)
    )
    return [found for file in itertools.islice(files, _FILES_MAX) if (found := _content(file))]


def _digests(files: Mapping[str, bytes]) -> dict[str, str]:
    return {os.path.relpath(path): hashlib.sha256(data).hexdigest()[:16] for path, data in files.items()}


def _content(path: Path, size_bytes: int = _FILE_BYTES_MAX) -> bytes | None:
    with contextlib.suppress(OSError, ValueError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(size_bytes)
    return None


def _module_files(module: str, roots: Sequence[Path]) -> list[Path]:
    """Return the files that importing a module runs, from the first root that has any."""
    parts = module.split(".")
    for root in roots:
        stems = [root.joinpath(*parts[:count]) for count in range(1, len(parts) + 1)]
        candidates = (path for stem in stems for path in (stem / "__init__.py", Path(f"{stem}.py")))
        if found := [path for path in candidates if os.path.isfile(path)]:
            return found
    return []


def _own_sources(
    entries: Sequence[Path], module: str, environ: Mapping[str, str]
) -> dict[Path, tuple[bytes, set[str]]]:
    """Return each file of the user's own code, with its content and the modules that it imports.

    Own code lies beside the script, in the working directory, on PYTHONPATH, or in the package of `module`.
    """
    folders = [Path(entry) for entry in environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    roots = [*([] if module else [entry.parent for entry in entries]), Path(), *folders]
    package = module.partition(".")[0]
    found: dict[Path, tuple[bytes, set[str]]] = {}
    waiting = [Path(os.path.abspath(entry)) for entry in entries]
    while waiting and len(found) < _FILES_MAX:
        path = waiting.pop(0)
        if path in found or (content := _content(path)) is None:
            continue
        imports = list(_imports(content))
        found[path] = content, {name for level, name in imports if not level}
        for level, name in imports:
            top = name.partition(".")[0]
            if level:
                places = list(path.parents[level - 1 : level])
            elif top in _FRAMEWORKS or top in ("torch", "gridagent"):
                continue
            else:
                places = [*roots, *map(Path, sys.path)] if top == package else roots
            waiting += [Path(os.path.abspath(file)) for file in _module_files(name, places)]
    return found


def _nodes(content: bytes) -> Iterator[ast.AST]:
    """Yield the parts of a source; none if it is invalid, since the rank's own Python will say so."""
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(content)
    except (SyntaxError, ValueError, RecursionError):
        return
    yield from ast.walk(tree)


def _imports(content: bytes) -> Iterator[tuple[int, str]]:
    """Yield the level and the dotted name of everything that a source imports."""
    for node in _nodes(content):
        if isinstance(node, ast.Import):
            yield from ((0, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.level, f"{node.module or ''}.{alias.name}".lstrip(".")) for alias in node.names)


def _can_share_store(sources: Mapping[Path, tuple[bytes, set[str]]]) -> bool:
    packages = {name.partition(".")[0] for _, names in sources.values() for name in names}
    has_own_meeting = any(_OWN_MEETING.search(content) for content, _ in sources.values())
    return not packages.isdisjoint(("torch", "accelerate", *_FRAMEWORKS)) and not has_own_meeting


def _framework(sources: Mapping[Path, tuple[bytes, set[str]]]) -> str:
    imported = {name for _, names in sources.values() for name in names}
    if any(name.startswith("gridagent.train") for name in imported):
        return SESSION
    has_trainer = _names_foreign_trainer([content for content, _ in sources.values()])
    packages = {name.partition(".")[0] for name in imported}
    found = [framework for package, framework in _FRAMEWORKS.items() if package in packages]
    if found and (has_trainer or not found[-1].is_model_library):
        return found[-1].name
    libraries = packages - sys.stdlib_module_names - {"transformers"}
    return UNKNOWN if any(map(_builds_on_framework, _distributions(libraries))) else ""


def _names_foreign_trainer(contents: Sequence[bytes]) -> bool:
    """Return whether the code names a trainer that is not wholly its own. Comments do not count."""
    naming = (content for content in contents if _TRAINER.search(content.decode(errors="replace")))
    nodes = [node for content in naming for node in _nodes(content)]
    statements = (node.value for node in nodes if isinstance(node, ast.Expr))
    docstrings = {value for value in statements if isinstance(value, ast.Constant)}
    own = {node.name for node in nodes if isinstance(node, ast.ClassDef) and not node.bases}
    words = (value for node in nodes if node not in docstrings for _, value in ast.iter_fields(node))
    return any(isinstance(word, str) and _TRAINER.search(word) and word not in own for word in words)


def _distributions(packages: set[str]) -> set[str]:
    """Return the names under which packages were installed, such as scvi-tools for scvi."""
    found = {name for name in packages if any(importlib.metadata.distributions(name=name))}
    if others := packages - found:  # this reads the files of every distribution
        by_package = importlib.metadata.packages_distributions()
        found.update(name for package in others for name in by_package.get(package, ()))
    return found


def _builds_on_framework(distribution: str) -> bool:
    """Return whether an installed library needs a framework, and so may make a trainer for the script."""
    try:
        requirements = importlib.metadata.requires(distribution) or []
    except (importlib.metadata.PackageNotFoundError, ValueError):
        return False
    for requirement in requirements:
        name = re.split(r"[^\w]", requirement.lower().replace("-", "_"))[0]
        extra = re.search(r"extra *== *.(\w+)", requirement)
        if name in _FRAMEWORKS and (extra is None or extra[1].startswith(_TRAINING_EXTRAS)):
            return True
    return False
