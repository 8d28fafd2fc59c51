"""Print the losses in the trackers' files below the working directory, as JSON: by tracker and by run."""

import json
import struct
from collections import defaultdict
from pathlib import Path

import mlflow
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from wandb.proto.wandb_internal_pb2 import Record

BLOCK_BYTES, HEADER_BYTES = 32768, 7
WHOLE, LAST = 1, 4
STEPS = ("at", "train/global_step", "trainer/global_step")


def records(data):
    """W&B writes LevelDB's log format, after a header of its own."""
    at, parts = HEADER_BYTES, b""
    while at + HEADER_BYTES <= len(data):
        if (left := -at % BLOCK_BYTES) and left < HEADER_BYTES:
            at += left
            continue
        _, size, kind = struct.unpack_from("<IHB", data, at)
        at += HEADER_BYTES + size
        parts += data[at - size : at]
        if kind in (WHOLE, LAST) and at <= len(data):
            yield Record.FromString(parts)
            parts = b""


found = {"wandb": defaultdict(list), "mlflow": {}, "tensorboard": {}}
for file in sorted(Path().glob("wandb/offline-run-*/*.wandb")):
    points = found["wandb"][file.stem]
    for record in records(file.read_bytes()):
        row = {one.key or "/".join(one.nested_key): json.loads(one.value_json) for one in record.history.item}
        if (loss := row.get("loss", row.get("train/loss"))) is not None:
            points.append([next(row[name] for name in STEPS if name in row), loss])
client = mlflow.MlflowClient()
for run in client.search_runs([one.experiment_id for one in client.search_experiments()]):
    history = client.get_metric_history(run.info.run_id, "loss")
    found["mlflow"][f"{run.info.run_id} {run.info.status}"] = [[one.step, one.value] for one in history]
for folder in {file.parent for file in Path().rglob("events.out.*")}:
    events = EventAccumulator(str(folder), {"scalars": 0}, purge_orphaned_data=False).Reload()
    tags = {"loss", "train/loss"}.intersection(events.Tags()["scalars"])
    if tags or not any(folder.parent.glob("events.out.*")):  # else it has the hyperparameters of that run
        found["tensorboard"][str(folder)] = [
            [one.step, one.value] for tag in tags for one in events.Scalars(tag)
        ]
print(json.dumps(found))
