"""What a saved state records of the process that has computed it."""

import hashlib
import sys

from gridagent.common.redact import redacted_argv
from gridagent.train.common.support import version_of
from gridagent.train.rank.process import Identity

#: Among the facts of a shard: see `checkpoint/run_keys.py`.
RUN_KEY = "run"
#: Also among them: the releases of these, beside torch's.
LIBRARIES = ("transformers", "accelerate", "peft", "lightning", "pytorch_lightning", "deepspeed")


def provenance(identity: Identity) -> dict[str, str]:
    """Return this process's `Shard.facts`."""
    arguments = hashlib.sha256(ascii(redacted_argv(sys.argv[1:])).encode()).hexdigest()[:16]
    return (
        identity.facts()
        | {"arguments": arguments}
        | {package: version_of(package) for package in LIBRARIES if package in sys.modules}
        | ({RUN_KEY: identity.run_key} if identity.run_key else {})
    )
