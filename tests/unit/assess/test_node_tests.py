"""Pairs, paired again, find a broken or slow node or link, and blame nobody for what all share."""

import random

import pytest

from gridagent.node.ops.node_test import read_report
from gridagent.wire.node_test import NodeReport, Part
from gridctl.assess.node_tests import ROUNDS_MAX, Findings, Trial

FINE, BROKEN = Part("passed", took_s=0.01), Part("error", "timed out")


def verdicts(count, report_of, partners=()):
    """Run a test in which `report_of(node, partner)` gives each side's changes. Also return the rounds."""
    targets = [f"n{at}" for at in range(count)]
    findings, rounds = Findings(targets, dict.fromkeys([*targets, *partners], "H100")), 0
    while rounds < ROUNDS_MAX and (pairs := findings.next_pairs()):
        names = [name for pair in pairs for name in pair if name]
        assert len(names) == len(set(names)), "a node is in one pair at a time"
        sides = [side for pair in pairs for side in (pair, pair[::-1]) if side[0]]
        usual = {"device": "cuda", "product": FINE, "collectives": FINE}
        findings.add([Trial(*side, NodeReport(**usual | report_of(*side))) for side in sides])
        rounds += 1
    return {r.node: (r.verdict, r.why) for r in findings.results() if r.verdict != "passed"}, rounds


@pytest.mark.parametrize("seed", range(60))
def test_two_rounds_find_exactly_the_nodes_whose_collectives_fail_or_are_slow(seed):
    rng = random.Random(seed)
    count = 2 * rng.randrange(2, 40)
    bad = {f"n{at}" for at in rng.sample(range(count), rng.randint(1, max(1, count // 5)))}
    part, verdict = rng.choice([(BROKEN, "failed"), (Part("passed", took_s=0.04), "slow")])
    found, rounds = verdicts(count, lambda *pair: {"collectives": part} if bad & {*pair} else {})
    assert ({name: one[0] for name, one in found.items()}, rounds) == (dict.fromkeys(bad, verdict), 2)


@pytest.mark.parametrize("bad", ["n0", "n1", "n2"])
def test_three_nodes_are_enough_and_two_are_not(bad):
    def report_of(*pair):
        return {"collectives": BROKEN} if bad in pair else {}

    assert {name: one[0] for name, one in verdicts(3, report_of)[0].items()} == {bad: "failed"}
    assert "failed" not in {one[0] for one in verdicts(2, report_of)[0].values()}
    assert verdicts(1, report_of, ["n1", "n2"])[0].get("n0", ["passed"])[0] == (
        "failed" if bad == "n0" else "passed"
    )


def test_a_healthy_fleet_takes_one_round_and_one_node_alone_is_not_called_passed():
    assert verdicts(8, lambda *_: {}) == ({}, 1)
    assert verdicts(1, lambda *_: {})[0]["n0"][0] == "unknown"


def test_a_link_between_two_good_nodes_is_named():
    found, _ = verdicts(6, lambda *pair: {"collectives": BROKEN} if {*pair} == {"n2", "n3"} else {})
    assert found["n2"] == (
        "unknown",
        "only the link has a fault: its collectives with n3 have failed (timed out)",
    )
    assert found.keys() == {"n2", "n3"}


@pytest.mark.parametrize("part", ["product", "collectives"])
def test_an_error_on_all_nodes_blames_none(part):
    found, _ = verdicts(6, lambda *_: {part: BROKEN})
    assert [verdict for verdict, _ in found.values()] == ["unknown"] * 6


def test_a_nodes_own_fault_costs_its_partner_nothing():
    def report_of(node, partner):
        own = {"product": Part("wrong", "cuda:3 computed a wrong matrix product")} if node == "n1" else {}
        return own | ({"collectives": BROKEN} if "n1" in (node, partner) else {})

    assert verdicts(4, report_of)[0] == {"n1": ("failed", "cuda:3 computed a wrong matrix product")}


def test_a_slow_product_must_show_twice():
    slow = {"product": Part("passed", took_s=0.03)}
    assert verdicts(4, lambda node, _: slow if node == "n0" else {})[0]["n0"][0] == "slow"
    assert verdicts(4, lambda *pair: slow if pair == ("n0", "n1") else {})[0] == {}


def test_a_device_that_does_not_report_is_an_error_and_a_torch_that_does_not_load_is_none():
    device, product = '["device",{"state":"passed","why":"cuda"}]\n', '["product",{"state":"passed"}]\n'
    report = read_report(2 * device + "a warning\n" + product, has_ended=False)
    assert report.product == Part("error", "the matrix product did not finish in time")
    assert read_report("Traceback\nImportError: libcudnn", has_ended=True).product.state == "skipped"
