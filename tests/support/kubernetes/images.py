"""Container images, built without a registry from what this machine has."""

import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

from support.kubernetes.programs import REPOSITORY, output
from support.programs import need

BUSYBOX = "localhost/busybox:1"
GRIDCTL = "localhost/gridctl:test"
CONTAINERFILE = REPOSITORY / "gridctl/deploy/kubernetes/Containerfile"


def busybox(folder: Path) -> Path:
    """The archive of an image with a shell. It sleeps, so it is also every pod's sandbox."""
    _add_busybox(folder / "base/files")
    _from_scratch(folder, BUSYBOX, 'ENV PATH=/bin\nCMD ["sleep", "inf"]')
    return _archive(folder, BUSYBOX)


def gridctl(folder: Path) -> Path:
    """The archive of the Containerfile's image, on a base that holds this Python and nothing of gridctl."""
    _add_busybox(folder / "base/files")
    python = _add_python(folder / "base/files")
    settings = "ENV PATH=/usr/local/bin:/bin PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
    _from_scratch(
        folder, "localhost/python", f"{settings}\nRUN ln -s {shlex.quote(str(python))} /bin/python3"
    )
    options = ["--build-arg", "BASE=localhost/python", "--volume", f"{_wheels(folder)}:/wheels:ro"]
    options += ["--file", str(CONTAINERFILE), "--ignorefile", f"{CONTAINERFILE}.dockerignore"]
    _build(folder, GRIDCTL, *options, REPOSITORY)
    return _archive(folder, GRIDCTL)


def _wheels(folder: Path) -> Path:
    config = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
    wanted = config["build-system"]["requires"] + config["project"]["dependencies"]
    for extra in re.findall(r"ARG EXTRAS=(.*)", CONTAINERFILE.read_text())[0].split(","):
        wanted += config["project"]["optional-dependencies"][extra]
    pip = [sys.executable, "-m", "pip", "wheel", "-c", REPOSITORY / "constraints.txt"]
    _run(*pip, "-w", folder / "wheels", *wanted)
    return folder / "wheels"


def _add_busybox(files: Path) -> None:
    for name in ("bin", "etc", "tmp"):
        (files / name).mkdir(parents=True)
    (files / "tmp").chmod(0o1777)
    shutil.copy(need("busybox"), files / "bin")
    for name in set(_run("busybox", "--list").split()) - {"busybox"}:
        (files / "bin" / name).symlink_to("busybox")


def _add_python(files: Path) -> Path:
    python, library = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
    unused = shutil.ignore_patterns("site-packages", "test", "config-*", "idlelib", "*.opt-?.pyc")
    shutil.copytree(library, files / library.relative_to("/"), ignore=unused)
    linked = re.findall(r"(/\S+) \(0x", _run("ldd", python, *library.glob("lib-dynload/*.so")))
    system = Path(next(path for path in linked if "/libc.so" in path)).parent
    of_wheels = "stdc++.so.6 gcc_s.so.1 dl.so.2 pthread.so.0 rt.so.1 resolv.so.2 util.so.1"
    of_debian = Path("/usr/share/python-wheels").glob("*.whl")  # where its venv takes pip from
    for path in {python, *map(Path, linked), *(system / f"lib{n}" for n in of_wheels.split()), *of_debian}:
        (copy := files / path.relative_to("/")).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    return python


def _from_scratch(folder: Path, name: str, lines: str) -> None:
    (folder / "base/Containerfile").write_text(f"FROM scratch\nCOPY files /\n{lines}\n")
    _build(folder, name, folder / "base")


def _build(folder: Path, name: str, *args: str | Path) -> None:
    _buildah(folder, "build", "--pull-never", "--isolation", "chroot", "--tag", name, *args)


def _archive(folder: Path, name: str) -> Path:
    _buildah(folder, "push", name, f"docker-archive:{folder}/image.tar:{name}")
    shutil.rmtree(folder / "store")
    return folder / "image.tar"


def _buildah(folder: Path, *args: str | Path) -> None:
    storage = ["--root", folder / "store", "--runroot", folder / "run", "--storage-driver", "vfs"]
    _run(need("buildah"), *storage, *args)


def _run(*argv: str | Path) -> str:
    return output(subprocess.run(argv, capture_output=True, text=True))
