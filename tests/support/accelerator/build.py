"""Compile the simulated accelerator, once for each version of its source and of torch.

Run as a program, it prints the variable with which any Python process gets the accelerator.
"""

import fcntl
import functools
import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

HERE = Path(__file__).parent


@functools.cache
def environment():
    """Return the variables with which `import torch` loads the accelerator, as it loads any vendor's."""
    sources = b"".join(path.read_bytes() for path in sorted([*HERE.glob("*.h"), *HERE.glob("*.cpp")]))
    digest = hashlib.sha256(sources + importlib.metadata.version("torch").encode()).hexdigest()[:12]
    torch = Path(importlib.util.find_spec("torch").origin).parent
    folder = torch.parent / f"simulated-gpu-{digest}"
    folder.mkdir(exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (entry_points := folder / "simulated_gpu-0.dist-info/entry_points.txt").exists():
            _compile(torch, folder / "_simulated_gpu.so")
            entry_points.parent.mkdir(exist_ok=True)
            entry_points.with_name("METADATA").write_text("Name: simulated_gpu\nVersion: 0\n")
            entry_points.write_text("[torch.backends]\nsim = simulated_gpu:register\n")
    paths = [str(folder), str(HERE / "site"), os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def _compile(torch, target):
    includes = [torch / "include", torch / "include/torch/csrc/api/include", sysconfig.get_path("include")]
    command = ["g++", "-std=c++20", "-O1", "-shared", "-fPIC", "-fvisibility=hidden", HERE / "module.cpp"]
    command += [*(f"-isystem{path}" for path in includes), "-o", target]
    command += ["-Wl,-soname,libcuda.so.1"]  # see driver.h
    subprocess.run([*command, f"-L{torch}/lib", "-lc10", "-ltorch_cpu", "-ltorch_python"], check=True)


if __name__ == "__main__":
    sys.stdout.writelines(f"{name}={value}\n" for name, value in environment().items())
