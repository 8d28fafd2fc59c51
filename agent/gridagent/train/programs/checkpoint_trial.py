"""Test a checkpoint in a scratch process. Takes SERVER OFFER TENANT; prints one line: `Vitals` or the error.

It reads and hashes what every rank has stored. Then it runs the job's script as a rank against fake process
groups, as a spare does, and resumes up to the probe. It has no agent, and exits when its stdin closes.
"""

import os
import sys
import threading

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.redact import redacted_text
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.loading import entry_of, vitals
from gridagent.train.checkpoint.reader import CheckpointReader
from gridagent.train.common import gpu_choice
from gridagent.train.programs import park
from gridagent.train.rank.context import CONTEXT


def main(server: str, offer: str, tenant: str) -> None:
    """Test the checkpoint, print the result and exit. Never returns."""
    result_fd, stdin_fd = os.dup(1), os.dup(0)
    os.dup2(2, 1)  # the script's own output goes to stderr

    def end(found: wire.Vitals | str) -> None:
        os.write(
            result_fd,
            msgspec.json.encode(redacted_text(found)[:2000] if isinstance(found, str) else found) + b"\n",
        )
        os._exit(0)

    def load_and_probe(found: wire.Vitals) -> None:
        CONTEXT.startup.warm.wait()
        if CONTEXT.startup.failed:
            return
        try:
            own = msgspec.convert(
                CONTEXT.session.resuming.load({"vault": server, "offer": offer}), wire.Vitals
            )
            end(replace(found, notes=own.notes, probe_loss=CONTEXT.session.resuming.probe({})))
        except Exception as error:
            end(str(error))

    threading.Thread(target=lambda: (os.read(stdin_fd, 1), os._exit(1)), daemon=True).start()
    try:
        found, launch = _read(RpcConnection(server), offer, tenant)
    except CheckpointError as error:
        return end(str(error))
    park.select_gpu(next(iter(gpu_choice.visible_gpus()), None))
    os.environ.pop("GRIDAGENT_SOCKET", None)
    os.environ["GRIDAGENT_RESUME"] = "1"
    threading.Thread(target=load_and_probe, args=(found,), daemon=True).start()
    launch = replace(launch, local_rank=0, env={**launch.env, "GRIDAGENT_TENANT": tenant})
    park.run_as_rank(wire.Specialise("sandbox", launch, epoch=0, step=0))
    return end(
        f"the job's script ended before the probe: {CONTEXT.startup.failed or 'no call of session.close()'}"
    )


def _read(connection: RpcConnection, offer: str, tenant: str) -> tuple[wire.Vitals, wire.LaunchSpec]:
    reader = CheckpointReader(connection, offer, tenant)
    stored = ((rank, i) for rank, manifest in reader.manifests.items() for i in manifest.items if i.at >= 0)
    found = vitals(entry_of(item, reader.tensor(rank, item)) for rank, item in stored)
    # The node that saved an absent rank's shard may never have run that rank.
    specs = (connection.call("launch", [offer, rank], bytes) for rank in reader.manifests)
    launch = next(filter(None, map(msgspec.json.Decoder(wire.LaunchSpec | None).decode, specs)), None)
    if launch is None:
        raise CheckpointError(
            "its data is intact, but its script is unknown: start the job with `gridagent exec`"
        )
    return found, launch


if __name__ == "__main__":
    main(*sys.argv[1:])
