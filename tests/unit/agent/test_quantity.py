"""Quantities in the keys of TOML files."""

from pathlib import Path

import pytest

from gridagent.common.home import AgentConfig
from gridagent.common.toml_file import Document, TomlError, convert
from gridctl.model.cluster.topology import Switch, Zone
from gridctl.model.policy import Caps, Policy, Slo

NEEDED = {AgentConfig: 'node = "n"\nlisten = "n:1"', Zone: 'name = "z"', Switch: 'name = "s"\nnodes = "n"'}


def read(kind, line):
    found, _ = convert(Document(Path("f.toml"), f"{line}\n{NEEDED.get(kind, '')}"), kind)
    return getattr(found, line.split()[0])


@pytest.mark.parametrize(
    ("kind", "line", "value"),
    [
        (AgentConfig, "rack = 12", "12"),
        (AgentConfig, 'gpus = "8"', 8),
        (AgentConfig, 'spool_bytes_max = "1.5 GiB"', 3 << 29),
        (Zone, 'capacity_w = "400 kW"', 400_000),
        (Zone, 'capacity_w = "1,2 MW"', 1_200_000),
        (Switch, 'uplink_gbps = "3.2 Tb/s"', 3200),
        (Switch, 'uplink_gbps = "400Gbps"', 400),
        (Switch, 'uplink_gbps = "50 GB/s"', 400),
        (Caps, 'fleet_hour_share = "10%"', 0.1),
        (Slo, 'swap_target = "99.9 %"', 0.999),
        (Policy, 'price_usd_per_gpu_h = "$4.10/hr"', 4.1),
    ],
)
def test_a_key_takes_its_unit(kind, line, value):
    assert read(kind, line) == value


@pytest.mark.parametrize(
    ("kind", "line", "cause"),
    [
        (AgentConfig, "driver = 550.10", "text in quotes"),
        (AgentConfig, 'gpus = "2.5"', "whole number"),
        (Zone, 'capacity_w = "400 kWh"', "give it in W"),
        (Zone, 'capacity_w = "400,000"', "two ways"),
        (Caps, 'node_day = "10%"', "plain number"),
        (Caps, 'fleet_hour_share = "10"', "at most 1"),
        (Policy, 'price_usd_per_gpu_h = "€4"', "not in EUR"),
        (Policy, 'price_usd_per_gpu_h = "$32/node-hour"', "USD/GPU-h"),
    ],
)
def test_another_unit_is_refused(kind, line, cause):
    with pytest.raises(TomlError, match=f"line 1: .*{cause}"):
        read(kind, line)
