"""Test a checkpoint in a scratch process. Takes SERVER OFFER TENANT; prints one line: `Vitals` or the error.

It reads and hashes what every rank has stored. Then it runs the job's script as rank 0 against fake process
groups, as a spare does, and resumes up to the probe. It has no agent, and exits when its stdin closes.
"""

import os
import sys
import threading

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.checkpoint.rpc import CheckpointError, Line
from gridagent.redact import redacted_text
from gridagent.train import park
from gridagent.train.checkpoint.loading import entry_of, vitals
from gridagent.train.checkpoint.reader import VaultReader
from gridagent.train.context import CONTEXT


def main(vault: str, offer: str, tenant: str) -> None:
    """Test the checkpoint, print the result and exit. Never returns."""
    verdict, lifeline = os.dup(1), os.dup(0)
    os.dup2(2, 1)  # the script's own output goes to stderr

    def end(found: wire.Vitals | str) -> None:
        os.write(
            verdict,
            msgspec.json.encode(redacted_text(found)[:2000] if isinstance(found, str) else found) + b"\n",
        )
        os._exit(0)

    def rehydrate(found: wire.Vitals) -> None:
        CONTEXT.warm.wait()
        if CONTEXT.failed:
            return
        try:
            own = msgspec.convert(
                CONTEXT.session.resuming.load({"vault": vault, "offer": offer}), wire.Vitals
            )
            end(replace(found, notes=own.notes, probe_loss=CONTEXT.session.resuming.probe({})))
        except Exception as error:
            end(str(error))

    threading.Thread(target=lambda: (os.read(lifeline, 1), os._exit(1)), daemon=True).start()
    try:
        found, launch = _read(Line(vault), offer, tenant)
    except CheckpointError as error:
        return end(str(error))
    os.environ.pop("GRIDAGENT_SOCKET", None)
    os.environ["GRIDAGENT_RESUME"] = "1"
    threading.Thread(target=rehydrate, args=(found,), daemon=True).start()
    launch = replace(launch, local_rank=0, env={**launch.env, "GRIDAGENT_TENANT": tenant})
    park.become(wire.Specialise("sandbox", launch, epoch=0, step=0))
    return end(f"the job's script ended before the probe: {CONTEXT.failed or 'no call of session.close()'}")


def _read(line: Line, offer: str, tenant: str) -> tuple[wire.Vitals, wire.LaunchSpec]:
    reader = VaultReader(line, offer, tenant)
    stored = (
        (rank, i) for rank, manifest in enumerate(reader.manifests) for i in manifest.items if i.at >= 0
    )
    found = vitals(entry_of(item, reader.tensor(rank, item)) for rank, item in stored)
    launch = msgspec.json.decode(line.call("launch", [offer, 0], bytes), type=wire.LaunchSpec | None)
    if launch is None:
        raise CheckpointError(
            "its data is intact, but its script is unknown: start the job with `gridagent exec`"
        )
    return found, launch


if __name__ == "__main__":
    main(*sys.argv[1:])
