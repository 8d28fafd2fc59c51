"""Combine a node's risk index, forecast and recommended action in one value."""

import msgspec

from gridctl.assess.decide import Case, Choice, decide
from gridctl.assess.forecast import Forecast, NodeHistory
from gridctl.assess.risk import Index, Known, Weights, indices


class NodeRisk(msgspec.Struct, frozen=True, kw_only=True):
    """The assessment of one node. `indices` starts with the node's own index."""

    node: str
    verdict: str
    indices: list[Index]
    forecast: Forecast
    history: NodeHistory
    faults_30d: int
    choice: Choice


def outlook(case: Case, history: NodeHistory, faults_30d: int, by: Weights) -> NodeRisk:
    """Assess a node from the findings, verdict and forecast in `case`."""
    known = Known(verdict=case.verdict, faults_30d=faults_30d, repaired_h_ago=history.repaired_h_ago)
    return NodeRisk(
        node=case.node,
        verdict=case.verdict,
        indices=indices(case.findings, known, by),
        forecast=case.forecast,
        history=history,
        faults_30d=faults_30d,
        choice=decide(case),
    )
