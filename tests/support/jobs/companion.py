"""A short training with something beside it: python companion.py COMPANION [session]."""

import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

STEPS = 60
unclosed = []


def start(companion: str):
    """Return a function that takes each step and its loss."""
    if companion == "wandb":
        import wandb

        run = wandb.init(mode="offline", id="run", settings={"quiet": True, "console": "wrap"})
        return lambda step, loss: run.log({"loss": loss}, step=step)
    if companion == "tensorboard":
        from torch.utils.tensorboard import SummaryWriter

        writer = SummaryWriter("board")
        return lambda step, loss: (writer.add_scalar("loss", loss, step), writer.flush())
    if companion == "mlflow":
        import mlflow

        mlflow.set_tracking_uri("file:mlruns")
        mlflow.start_run(run_name="run")
        return lambda step, loss: mlflow.log_metric("loss", loss, step=step)
    if companion == "mpi4py":
        world = sys.modules["mpi4py.MPI"].COMM_WORLD
        return lambda step, loss: step % 20 or print(f"the sum over {world.size} is {world.allreduce(1)}")
    if companion == "tqdm":
        from tqdm import tqdm

        print("terminals:", os.isatty(0), os.isatty(1), os.isatty(2), *os.get_terminal_size(2))
        bar = tqdm(total=STEPS, disable=None, bar_format="{n}/{total} {bar}", mininterval=0, miniters=1)
        return lambda step, loss: bar.update()
    if companion == "pdb":
        return lambda step, loss: step == 5 and breakpoint()  # noqa: T100
    if companion == "signals":
        received = []
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(
                number, lambda number, _: (received.append(number), os.write(1, b"got %d\n" % number))
            )

        def wait_for_both(step: int, _loss: float) -> None:
            if step == 5:
                print("waits for signals")
                while len(received) < 2:
                    time.sleep(0.05)

        return wait_for_both
    return lambda step, loss: None


def main(companion: str, has_session: bool) -> None:
    if has_session:
        from gridagent.train import Session
    rank = int(os.environ.get("OMPI_COMM_WORLD_RANK", "0"))
    if companion != "mpi4py":
        dist.init_process_group("gloo")
    torch.manual_seed(1)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    workers = (
        {"num_workers": 2, "multiprocessing_context": companion} if companion in ("fork", "spawn") else {}
    )
    loader = DataLoader(TensorDataset(torch.randn(STEPS, 4)), **workers)
    session = Session(model=model, optimizer=optimizer) if has_session else None
    report = start(companion)
    unclosed.append(open(f"losses-{rank}.unclosed", "w"))  # noqa: SIM115
    unclosed[0].write("Python flushes this as it exits")
    with open(f"losses-{rank}.txt", "w") as losses:
        for step, (batch,) in enumerate(loader):
            loss = model(batch).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            print(loss.item().hex(), file=losses)
            report(step, loss.item())
            if step % 20 == 0 and companion != "tqdm":
                print(f"step {step}", file=sys.stderr if step == 20 else sys.stdout)
            if session:
                session.end_step(loss=loss)
            time.sleep(0.1)  # long enough for a warm Python to start
    if session:
        session.close()


if __name__ == "__main__":
    main(sys.argv[1], "session" in sys.argv)
