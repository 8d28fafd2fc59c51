"""Fleets whose processes have GPUs: simulated ones, or with `--cuda` those of this machine.

All nodes share one machine's GPUs, so rank r uses GPU r, and spares use the following ones.
"""

import os
import sys
from dataclasses import dataclass, replace

import pytest

from support.accelerator import build
from support.fleets.agents import DEADLINE_S, free_port
from support.fleets.crash_fleet import CrashFleet
from support.fleets.forkserver import JOBS, TRAINING, close_shared, shared
from support.fleets.scripts import ScriptFleet
from support.programs import need

MODULES = (*TRAINING, "lightning", "pytest")


@dataclass
class Gpus:
    """The GPUs of the tests. `env` gives them to a new process."""

    env: dict[str, str]
    count: int
    simulated: bool

    def need(self, count):
        if self.count < count:
            pytest.skip(f"needs {count} GPUs, and this machine has {self.count}")

    def need_simulation(self):
        if not self.simulated:
            pytest.skip("needs a fault or a probe that only the simulated accelerator has")

    def run(self, folder, case, world=1, script="device_cases.py", **env):
        """Run a function of a script in jobs/ on `world` ranks. Return each one's (status, output)."""
        self.need(world)
        (folder / "agent.toml").write_text('node = "n1"\nlisten = "127.0.0.1:0"\n')
        argv = ["exec", "--home", str(folder), "--", sys.executable, str(JOBS / script), case]
        env |= {"WORLD_SIZE": str(world), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        env |= {"FORKSERVER_NO_AGENT": "1", "TORCH_FR_DUMP_TEMP_FILE": str(folder / "trace-"), **self.env}
        logs = [folder / f"{rank}.log" for rank in range(world)]
        server = shared(MODULES, **self.env)
        ranks = [server.start(argv, os.environ | env | {"RANK": log.stem}, log) for log in logs]
        try:
            return [(rank.wait(DEADLINE_S), log.read_text()) for rank, log in zip(ranks, logs, strict=True)]
        finally:
            for rank in ranks:
                rank.kill()


def find_gpus(config):
    """Return the GPUs of this run of pytest, or skip the test."""
    if config.getoption("--cuda"):
        import torch

        if not torch.cuda.device_count():
            pytest.skip(f"--cuda was given, but torch {torch.__version__} sees no GPU")
        env = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "NCCL_ALGO": "Ring", "NCCL_PROTO": "Simple"}
        # The fork server must not initialise the driver.
        return Gpus(env | {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}, torch.cuda.device_count(), simulated=False)
    need("g++")  # the simulated accelerator is compiled on first use
    return Gpus(build.environment(), 8, simulated=True)


class OnGpus:
    """A mixin for a fleet. `spare_env` is added to the next spares' variables."""

    gpus: Gpus
    spare_env, gpu_modules = None, MODULES

    def agent(self, name="n1", config=""):
        agent = super().agent(name, config)
        agent.env = self.gpus.env | {"NODE_NAME": name}  # for the spares and checkpoint trials that it starts
        return agent

    def _fork(self, run, what, argv, environment):
        (run.folder / "out").mkdir(exist_ok=True)
        env = {**environment, **dict(run.job.env), "TORCH_FR_DUMP_TEMP_FILE": str(run.folder / "trace-")}
        if "RANK" in env:
            own, env["LOCAL_WORLD_SIZE"] = int(env["RANK"]), str(self.per_node)
        else:
            own = run.job.world + len([*run.folder.glob("spare-*.log")])
        homes = {str(agent.home): name for name, agent in self.agents.items()}
        env["NODE_NAME"] = f"n{own // self.per_node + 1}" if "RANK" in env else homes[argv[2]]
        if self.per_node > 1:  # each node has its own GPUs, and its spares find free ones
            first = 0 if self.gpus.simulated else own - own % self.per_node
            self.gpus.need(first + self.per_node)
            env["CUDA_VISIBLE_DEVICES"] = ",".join(str(first + index) for index in range(self.per_node))
            env |= {"LOCAL_RANK": str(own % self.per_node)} if "RANK" in env else {}
        else:
            self.gpus.need(own + 1)
            env |= self.placement(own, env)
        env |= {**self.gpus.env, **({} if "RANK" in env else self.spare_env or {})}
        return shared(self.gpu_modules, **self.gpus.env).start(argv, env, run.folder / f"{what}.log")


class GpuFleet(OnGpus, CrashFleet):
    """A rank sees all GPUs, as under torchrun; a spare sees only its own."""

    def __init__(self, gpus):
        self.gpus = gpus
        super().__init__(nodes=5)

    def placement(self, own, env):
        return {"LOCAL_RANK" if "RANK" in env else "CUDA_VISIBLE_DEVICES": str(own)}


class GpuScriptFleet(OnGpus, ScriptFleet):
    """Every process sees only its own GPU, as under `srun --gpus-per-task=1`."""

    def __init__(self, gpus, modules=MODULES, packages=()):
        """`packages`: as for `ScriptFleet`."""
        path = os.pathsep.join(filter(None, [*map(str, packages), gpus.env.get("PYTHONPATH")]))
        more = {"PYTHONPATH": path} | ({"DS_ACCELERATOR": "cpu"} if gpus.simulated else {})
        self.gpus, self.gpu_modules = replace(gpus, env=gpus.env | more) if packages else gpus, modules
        super().__init__()

    def close(self):
        super().close()
        if self.gpu_modules != MODULES:
            close_shared(self.gpu_modules, **self.gpus.env)

    def placement(self, own, env):
        by_launcher = {"LOCAL_RANK": "0", "GROUP_RANK": env["RANK"]} if "RANK" in env else {}
        return {"CUDA_VISIBLE_DEVICES": str(own), **by_launcher}
