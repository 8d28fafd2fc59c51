"""A Python environment with torch and without gridctl, and an image that holds it. Nothing is downloaded.

The image is a root folder of its own, which borrows the machine's /usr and the packages of the tests.
"""

import os
import shlex
import shutil
import site
import subprocess
import sys
import venv
from pathlib import Path

from support.programs import find, need

CHECKOUT = Path(__file__).parents[3]
#: Where the image has its environment. No node has this folder.
IN_IMAGE = Path("/opt/image")
#: gridctl's own environment, which images see as a mounted folder.
MOUNTED = Path(sys.executable).parent
#: What only gridctl needs. The hook must lend the agent's share of it.
_NOT_INSTALLED = (
    "gridctl",
    "_gridctl",
    "msgspec",
    "cryptography",
    "blake3",
    "cffi",
    "_cffi",
    "duckdb",
    "textual",
)
_ENTER = str(Path(__file__).with_name("enter_image.py"))
_BORROWED = list(dict.fromkeys(map(str, ("/usr", sys.base_prefix, CHECKOUT, sys.prefix))))


def make_environment(folder: Path) -> Path:
    """Create a virtual environment. Of gridctl it has only the model that the demo's scripts import."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    for package in Path(site.getsitepackages()[0]).iterdir():
        if not package.name.startswith(_NOT_INSTALLED):
            (packages / package.name).symlink_to(package)
    (demo := packages / "gridctl" / "demo").mkdir(parents=True)
    for name in ("model.py", "record.py", "trouble.py"):
        shutil.copy(CHECKOUT / "gridctl/demo" / name, demo)
    return folder


class Image:
    """Its `python` is that of `make_environment`. `shared` is the folder that jobs work in."""

    def __init__(self, folder: Path, shared: Path) -> None:
        self.root = root = folder / "image"
        self._mounts = [*_BORROWED, str(shared)]
        self._path = f"{IN_IMAGE}/bin:/usr/bin:/bin"
        points = ("etc", "tmp", "var/tmp", "home", "proc", "sys", "dev", "run", "var/lib/gridagent")
        for point in (*points, *self._mounts, ".singularity.d/env"):
            (root / point.lstrip("/")).mkdir(parents=True, exist_ok=True)
        for name in ("bin", "sbin", "lib", "lib64"):
            (root / name).symlink_to(f"usr/{name}")
        for name in ("passwd", "group", "hosts", "resolv.conf", "localtime"):
            (root / "etc" / name).touch()
        # The demo trains on the standard library, of which Debian keeps one file in /etc.
        borrowed = [
            "/etc/ld.so.cache",
            "/etc/nsswitch.conf",
            "/etc/alternatives",
            *Path("/etc").glob("python3*"),
        ]
        subprocess.run(["cp", "-a", *borrowed, root / "etc"])
        make_environment(root / IN_IMAGE.relative_to("/"))
        # An image has no Slurm, though the machine's /usr does.
        self._hidden = [path for name in ("scontrol", "squeue", "sinfo", "srun") if (path := find(name))]
        self._apptainer = folder / "apptainer-image"

    def apptainer(self, flags: str = "") -> str:
        """Return `apptainer exec IMAGE`, for a shell. The machine's folders stand in for its content."""
        if not self._apptainer.exists():
            (self.root / ".singularity.d/env/10-image.sh").write_text(f"export PATH={self._path}\n")
            build = [need("apptainer"), "--quiet", "build", "--sandbox", self._apptainer, self.root]
            subprocess.run(build, check=True, capture_output=True)
            self._apptainer.chmod(0o755)
        binds = ",".join([*self._mounts, *(f"/dev/null:{path}" for path in self._hidden)])
        words = [need("apptainer"), "--silent", "exec", f"--bind={binds}", *flags.split(), self._apptainer]
        return shlex.join(map(str, words))

    def podman(self, folder: Path, variables: dict[str, str]) -> list[str]:
        """Return `podman run IMAGE`. Podman keeps its state beside the image."""
        state = self.root.parent
        words = [
            need("podman", "runc"),
            f"--root={state}/storage",
            "--storage-driver=vfs",
            "--events-backend=none",
        ]
        words += ["--runtime=runc", "--cgroup-manager=cgroupfs"]  # crun refuses a mix of cgroup versions
        words += ["run", "--rm", "--network=host", "--ipc=host"]
        words += ["--ulimit=nofile=4096", "--ulimit=nproc=4096"]  # a sandbox may forbid Podman's higher ones
        words += [f"--volume={path}:{path}" for path in self._mounts]
        words += [f"--env={name}={value}" for name, value in {**variables, "PATH": self._path}.items()]
        return [*words, f"--workdir={folder}", "--rootfs", str(self.root)]

    def pyxis(self, *mounts: str) -> str:
        """Return what `srun --container-image --container-remap-root` puts before a task, by bubblewrap.

        As enroot does, it maps the user to root, has a cgroup namespace and /tmp of its own, shares the
        processes, network and /dev, and leaves the file /.lock. As pyxis does for an image with PyTorch, it
        sets RANK and LOCAL_RANK, and not WORLD_SIZE.
        """
        words = [need("bwrap"), "--unshare-user", "--uid", "0", "--gid", "0", "--unshare-cgroup"]
        for entry in self.root.iterdir():
            if entry.is_symlink():
                words += ["--symlink", os.readlink(entry), f"/{entry.name}"]
            elif entry.name in ("etc", "opt"):
                words += ["--ro-bind", str(entry), f"/{entry.name}"]
        words += ["--dev-bind", "/dev", "/dev", "--bind", "/proc", "/proc", "--ro-bind", "/sys", "/sys"]
        words += [
            "--tmpfs",
            "/tmp",
            "--ro-bind",
            "/etc/hosts",
            "/etc/hosts",
            "--ro-bind",
            "/dev/null",
            "/.lock",
        ]
        words += ["--ro-bind", "/etc/passwd", "/etc/passwd"]
        words += [word for path in (*self._mounts, *mounts) for word in ("--bind", path, path)]
        words += [word for path in self._hidden for word in ("--ro-bind", "/dev/null", path)]
        # pyxis enters the container in the task's own process, which bubblewrap would make its child.
        task = 'export RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID; exec "$@"'
        return shlex.join(
            [sys.executable, "-P", _ENTER, *words, "--setenv", "PATH", self._path, "sh", "-c", task, "sh"]
        )


def has_image(pid: int) -> bool:
    """Return whether a process runs in an `Image`."""
    return os.path.isdir(f"/proc/{pid}/root{IN_IMAGE}")
