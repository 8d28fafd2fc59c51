"""Titles say in words what happened and where."""

import csv
from importlib.resources import files

import pytest

from gridctl.model.titles import WORDS, title_of


def test_every_kind_of_the_live_rules_has_words():
    for table in ("xid", "device", "host", "hardware", "levels", "network", "sources"):
        lines = (files("gridctl.rules") / f"{table}.tsv").read_text().splitlines()
        rows = csv.DictReader((line for line in lines if not line.startswith("#")), delimiter="\t")
        assert {row["kind"] for row in rows} - {"none", "not_applicable", "mixed", "nvml_values"} <= set(
            WORDS
        )


@pytest.mark.parametrize("device", ["node", "gpu:3", "pci:0000:9b:00.0"])
def test_every_title_names_the_place_and_no_raw_kind(device):
    for kind in WORDS:
        title = title_of(kind, "n{2}", device)
        assert "n{2}" in title
        assert "_" not in title


def test_examples():
    assert title_of("gpu_lost", "n2", "gpu:3") == "lost contact with GPU 3 of n2"
    assert title_of("gpu_lost", "n2") == "lost contact with a GPU of n2"
    assert title_of("our_{own}_rule", "n2", "gpu:0") == "our {own} rule on GPU 0 of n2"
