"""What the controller knows of one job at one moment. Pure."""

from collections.abc import Callable, Collection, Mapping

import msgspec

from gridctl.model.fleet import ACTIVE_STATES, Job, Node, Rank
from gridctl.model.recovery.launches import Launch, Runner

#: The states of a runner that has started its rank in its attempt.
_STARTED = ("running", "failed", "finished")


class JobObservation(msgspec.Struct, frozen=True, kw_only=True):
    """One job at one moment. `job` is None while it has no rank, and `launch` if it has no runners."""

    job: Job | None
    launch: Launch | None
    nodes: Mapping[str, Node]
    now_unix_s: float
    down: Collection[str] = ()  #: nodes that a scheduler, launchers or other nodes' probes have found dead
    #: Nodes of the job's own fleet that were lost before this controller could ask them.
    lost_unseen: Collection[str] = ()
    #: Lost nodes of the job's own fleet that had no rank. A spare's old roster may still name them.
    lost_without_ranks: Collection[str] = ()
    beating: Collection[str] = ()  #: nodes of the job's own fleet whose launchers still write to its folder
    #: While a node of the job's own fleet is silent: those whose ranks have all finished -> how many.
    finished_nodes: Mapping[str, int] = {}
    watched_unix_s: float = 0.0  #: since when this controller has been asking
    #: How much of the last so many seconds this controller has stood still, perhaps together with the job.
    halted_s: Callable[[float], float] = lambda _: 0.0
    #: Of a runner's GPUs: "working", "used" (a kernel runs, or spins), or "" (idle or unknown).
    gpu_state: Callable[[Runner], str] = lambda _: ""
    failed_restores: Mapping[str, str] = {}  #: by session: why no checkpoint could be loaded
    is_restoring: bool = False  #: this controller is restoring the job
    resumed_unix_s: float = 0.0  #: when its open recovery gave the job its ranks; 0 if none has
    hang_repeats: int = 0  #: how often the job was restarted from the stacks of its present silence

    @property
    def ranks(self) -> list[Rank]:
        """The ranks that have a session."""
        return [rank for rank in (self.job.ranks if self.job else ()) if not rank.protection.sessionless]

    @property
    def stepped_unix_s(self) -> float:
        """When a rank last finished a step, on the controller's clock; 0 without ranks."""
        return max((rank.t_step_unix_s - self.nodes[rank.node].skew_s for rank in self.ranks), default=0.0)

    @property
    def holders(self) -> dict[int, Runner]:
        """The runners of the ranks, but for those whose rank lives on elsewhere or was dropped.

        A silent node's last status may show a rank that a later attempt has placed anew. So may that of a
        runner which has exited, if that attempt has trained: it had all its ranks, perhaps on a silent node.
        """
        if self.launch is None:
            return {}
        absent = self.job.absent if self.job and self.ranks else ()
        live = {rank.rank: rank.session for rank in self.ranks if rank.state in ("training", "standing")}
        holders = self.launch.holders
        started = max((one.of.attempt for one in holders.values() if one.of.state in _STARTED), default=0)
        newest = (one.of for one in holders.values() if one.of.attempt == started)
        was_whole = any(one.activity.trained_unix_s > one.started_unix_s for one in newest)
        return {
            rank: runner
            for rank, runner in holders.items()
            if rank not in absent
            if runner.of.attempt >= started or (runner.node.reachable and not (runner.of.gone and was_whole))
            if rank not in live or (runner.answers and runner.of.state != "failed")
        }

    @property
    def finished_ranks(self) -> int:
        """How many ranks have exited with status 0, also on nodes that this controller has never heard."""
        holders = [r for r in self.holders.values() if r.node.name not in self.finished_nodes]
        return sum(r.of.state == "finished" for r in holders) + sum(self.finished_nodes.values())

    def needs(self, node: str) -> bool:
        """Return False if all ranks of the node have finished, and no restart has to replace them."""
        states = {runner.of.state for runner in self.holders.values() if runner.node.name == node}
        return self.is_stalled or not (states == {"finished"} or node in self.finished_nodes)

    @property
    def is_alive(self) -> bool:
        """Whether a process is known to train, or to wait for the job to go on."""
        states = {runner.of.state for runner in self.holders.values() if runner.answers}
        return bool(states & {"running", "failed", "stopped"}) or any(
            rank.state in ACTIVE_STATES for rank in self.ranks
        )

    @property
    def is_in_sight(self) -> bool:
        """Whether the agent of some rank answers, or no rank is left."""
        if self.holders:
            return any(runner.node.reachable for runner in self.holders.values())
        # Ranks may be on any node that a spare's roster names, or whose launcher lives.
        runners = self.launch.answering if self.launch else []
        possible = {*self.beating, *(peer.node for runner in runners for peer in runner.of.peers)}
        return all(self.nodes[name].reachable for name in possible & self.nodes.keys())

    @property
    def has_idle_runner(self) -> bool:
        """Whether a runner is left that a restart could give a rank."""
        runners = self.launch.answering if self.launch else ()
        return any(runner.of.state in ("idle", "stopped") for runner in runners)

    @property
    def has_ending_runner(self) -> bool:
        """Whether a rank's runner was told to end, and has yet to exit. Its rank may wait minutes to save."""
        runners = self.launch.holders.values() if self.launch else ()
        return any(runner.is_ending and runner.node.reachable for runner in runners)

    @property
    def is_half_restored(self) -> bool:
        """Whether a restore has let some of the running ranks go on, and nobody will tell the others."""
        running = {runner.of.process for runner in self.holders.values() if runner.answers}
        waits = [r.protection.resuming for r in self.ranks if r.session in running and r.state == "training"]
        return any(waits) and not all(waits) and not self.is_restoring

    @property
    def is_stalled(self) -> bool:
        """Whether some rank is known not to train."""
        states = {runner.of.state for runner in self.holders.values() if runner.answers}
        return bool(states & {"failed", "stopped"}) or any(rank.state == "standing" for rank in self.ranks)
