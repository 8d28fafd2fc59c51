"""A job that knows neither gridctl nor torch, so it starts in an instant. argv: FOLDER.

Its ranks meet over TCP at every step, and rank 0 saves every ten steps, or on SIGUSR1. In each step a rank
runs the Python in FOLDER/always-RANK, and once that in FOLDER/once-RANK.
"""

import json
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

folder = Path(sys.argv[-1])
rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
asked = []
signal.signal(signal.SIGUSR1, lambda *_: asked.append(True))


def connect() -> list[socket.socket]:
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if rank == 0:
        with socket.create_server(address) as server:
            return [server.accept()[0] for _ in range(world - 1)]
    while True:
        with suppress(OSError):
            return [socket.create_connection(address)]
        time.sleep(0.05)


def meet(word: bytes) -> bytes:
    """Return rank 0's word."""
    heard = [b""]
    # Gloo and NCCL have one error for a peer that has gone. A `BrokenPipeError` would be the script's own.
    with suppress(ConnectionError):
        for peer in peers:
            peer.sendall(word)
        heard = [peer.recv(1) for peer in peers]
    if not all(heard):
        raise ConnectionError("Connection closed by peer")
    return heard[0] if rank else word


def compute(seconds: float) -> None:
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        pass


peers, saved, stop = connect(), folder / "state.ckpt", folder / "stop"
step = int(saved.read_text()) if saved.exists() else 0
while meet(b"s" if stop.exists() and step >= int(stop.read_text()) else b"g") == b"g":
    for order in (folder / f"always-{rank}", folder / f"once-{rank}"):
        if order.exists() and (code := order.read_text()):
            if order.name.startswith("once"):
                order.unlink()
            exec(code)
    time.sleep(0.05)
    with (folder / f"rank-{rank}.jsonl").open("a+") as log:
        print(json.dumps([step, os.environ.get("LOCAL_RANK"), time.time(), os.getpid()]), file=log)
    step += 1
    if rank == 0 and (asked or step % int(os.environ.get("SAVE_STEPS", "10")) == 0):
        asked.clear()
        (folder / "state.new").write_text(str(step))
        (folder / "state.new").replace(saved)
(folder / f"digests-{rank}.json").write_text(str(step))
