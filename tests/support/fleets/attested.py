"""A fleet with a TPM emulator on each node."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager

from support.fleets.agents import Agent
from support.fleets.crash_fleet import CrashFleet
from support.programs import need
from support.services.swtpm import Tpms

#: Keeps each real quote, or answers with a kept one.
_QUOTE = """#!/bin/sh
[ -d {folder}/replay ] && exec cp {folder}/replay/* .
{tool} "$@" && kept=$(mktemp -d -p {folder}) && cp attest signature values $kept &&
    echo $kept >> {folder}/kept
"""


class AttestedFleet(CrashFleet):
    """The TPM of n5 is from an unknown maker."""

    def __init__(self, tpms: Tpms, nodes: int) -> None:
        self.tpms = tpms
        super().__init__(nodes)

    def agent(self, name: str = "n1", config: str = "") -> Agent:
        tpm = self.tpms.start(name, trusted=name != "n5")
        agent, wrapper = super().agent(name, tpm.config + config), tpm.folder / "tpm2_quote"
        wrapper.write_text(_QUOTE.format(folder=tpm.folder, tool=need("tpm2_quote")))
        wrapper.chmod(0o755)
        agent.env["PATH"] = f"{tpm.folder}:{os.environ['PATH']}"
        return agent

    @contextmanager
    def replaying(self, node: str, *, of: str) -> Iterator[None]:
        """Make a node answer with the last quote `of` itself or another."""
        link = self.tpms.by_name[node].folder / "replay"
        link.symlink_to((self.tpms.by_name[of].folder / "kept").read_text().split()[-1])
        yield
        link.unlink()


@contextmanager
def attested_fleet(nodes: int) -> Iterator[AttestedFleet]:
    with Tpms() as tpms, closing(AttestedFleet(tpms, nodes)) as fleet:
        yield fleet
