"""A node's leaf switches come from fleet.toml, or else from Slurm."""

from types import SimpleNamespace

from gridctl.config.files import load_fleet
from gridctl.control.runs.placement import leaf_switches
from gridctl.home import Home
from gridctl.model.cluster.kubernetes import ClusterView


def test_fleet_toml_outranks_slurm_and_an_edit_takes_effect(tmp_path):
    home = Home.at(tmp_path)
    slurm = SimpleNamespace(
        nodes={name: SimpleNamespace(switches=["leaf9", "spine"]) for name in ("n1", "n3")}
    )

    def switches(nodes):
        home.fleet_file.write_text(
            f'[fleet]\nname = "f"\n[[switch]]\nname = "a"\nnodes = {nodes}\n'
            '[[switch]]\nname = "b"\nnodes = "n2"\n'
        )
        return leaf_switches(SimpleNamespace(config=load_fleet(home), kubernetes=ClusterView(), slurm=slurm))

    assert switches('"n[1-2]"') == {"n1": ("a",), "n2": ("a", "b"), "n3": ("leaf9",)}
    assert switches('["n3"]') == {"n1": ("leaf9",), "n2": ("b",), "n3": ("a",)}
