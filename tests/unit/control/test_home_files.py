"""The controller reads its files again whenever they have changed."""

import os

from gridctl.control.fleet import files
from gridctl.home import Home

HEAD = '[fleet]\nname = "lm"\n'
NODE = '[[node]]\nname = "n1"\nurl = "https://127.0.0.1:1"\n'


def test_a_change_during_the_first_load_and_within_one_tick_is_read(tmp_path, monkeypatch):
    home, load_policy = Home.at(tmp_path), files.priced_policy
    home.fleet_file.write_text(HEAD)

    def replace_fleet_meanwhile(home):
        (new := tmp_path / "new").write_text(HEAD + NODE)
        os.utime(new, ns=(0, home.fleet_file.stat().st_mtime_ns))
        new.replace(home.fleet_file)
        return load_policy(home)

    with monkeypatch.context() as patch:
        patch.setattr(files, "priced_policy", replace_fleet_meanwhile)
        loaded = files.HomeFiles(home)
    assert loaded.urls == {}
    loaded.reread(lambda: None)
    assert list(loaded.urls) == ["n1"]
