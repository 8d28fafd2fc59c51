"""Dumps of torch's flight recorder, for a simulated job with tensor and data groups that hangs."""

import pickle
from collections import Counter


def groups_of(world_size, width):
    """Return the members by the group's name: all ranks, then the tensor groups, then the data groups."""
    tensor = [list(range(first, first + width)) for first in range(0, world_size, width)]
    data = [list(range(first, world_size, width)) for first in range(width)]
    return {str(name): ranks for name, ranks in enumerate([list(range(world_size)), *tensor, *data])}


def dumps_of(world_size, stopped, *, width=4, calls=12, only_open=False):
    """Yield each rank's dump. `stopped`: rank -> the number of calls that it has made, below `calls`."""
    groups = groups_of(world_size, width)
    listed = {name: str(ranks) for name, ranks in groups.items()}

    def own_groups(rank):
        return ["0", str(1 + rank // width), str(1 + world_size // width + rank % width)]

    def number_at(call):
        return (1, 1, 2, 1, 0)[call % 5]

    # A rank begins a call once its last one is over, and that is over once all its members have begun it.
    begun = dict.fromkeys(range(world_size), 0)
    over = dict(begun)
    for call in range(calls + 5):
        for rank in begun:
            begun[rank] += over[rank] == call and call < stopped.get(rank, calls + 5)
        is_over = {name: all(begun[rank] > call for rank in ranks) for name, ranks in groups.items()}
        for rank in begun:
            over[rank] += is_over[own_groups(rank)[number_at(call)]]
    for rank in begun:
        names, entries, counts, completed = own_groups(rank), [], Counter(), Counter()
        for call in range(begun[rank]):
            counts[number := number_at(call)] += 1
            completed[number] += call < over[rank]
            if call >= over[rank] or not only_open:
                entries.append(entry(number, names[number], counts[number], is_over=call < over[rank]))
        yield {
            "version": "2.9",
            "pg_config": {name: {"name": name, "desc": "undefined", "ranks": listed[name]} for name in names},
            "pg_status": {
                str(number): {
                    "last_enqueued_collective": count,
                    "last_completed_collective": completed[number],
                }
                for number, count in counts.items()
            },
            "entries": entries,
        }


def entry(number, name, sequence, *, is_over, call="all_reduce"):
    return {
        "record_id": sequence,
        "pg_id": number,
        "process_group": (name, "undefined"),
        "collective_seq_id": sequence,
        "p2p_seq_id": 0,
        "op_id": sequence,
        "profiling_name": f"nccl:{call}",
        "time_created_ns": 1_700_000_000_000_000_000 + sequence,
        "input_sizes": [[2048, 512]],
        "input_dtypes": ["BFloat16"],
        "output_sizes": [[2048, 512]],
        "output_dtypes": ["BFloat16"],
        "state": "completed" if is_over else "scheduled",
        "retired": is_over,
        "timeout_ms": 600_000,
        "is_p2p": call.startswith(("send", "recv")),
        "frames": [
            {"name": call, "filename": "/env/site-packages/torch/distributed/distributed_c10d.py", "line": 9},
            {"name": "step", "filename": "/home/ann/train.py", "line": 40 + number},
        ],
    }


def write(folder, dumps, name="_dump_{}"):
    folder.mkdir(exist_ok=True)
    for rank, dump in enumerate(dumps):
        (folder / name.format(rank)).write_bytes(pickle.dumps(dump, 2))
    return folder
