"""A script's training runs are told apart by their loops, lines and folders."""

import sys

from gridagent.train.checkpoint.run_keys import is_another_run, key_of_call, nearest
from gridagent.train.common.code_digest import is_installed
from gridagent.train.variables.process import is_script

SCRIPT = """
def stage(name):
    return key_of_call(folder)
keys = []
for fold, (name, _) in enumerate([("a", []), ("b", []), ("c", [])]):
    if fold not in finished:
        keys.append(stage(name))
for other in range(unrelated):
    pass
keys.append(stage("last"))
"""


def keys_of(finished=(), folder="out", unrelated=1):
    names = {"key_of_call": key_of_call, "__name__": "__main__", **locals()}
    exec(compile(SCRIPT, "train.py", "exec"), names)
    return names["keys"]


def test_a_script_that_skips_finished_runs_is_matched_with_the_right_ones():
    keys = keys_of()
    assert len(set(keys)) == 4
    for folder in ("out", "named-by-the-time"):
        assert [nearest(key, keys) for key in keys_of((0, 1), folder, unrelated=5)] == [2, 3]
    assert nearest(keys[0], [keys[0], keys[0]]) == 0, "what cannot be told apart is counted"


def test_only_a_clear_difference_forbids_a_checkpoint():
    others = ("a.b.c", "a.B.c", "a.b.C", "", "a.B.C", "A.b.c")
    assert [is_another_run("a.b.c", one, same_script=True) for one in others] == [False] * 4 + [True] * 2
    assert not is_another_run("a.b.c", "a.B.C", same_script=False)


def test_packages_in_a_target_folder_are_not_the_scripts(tmp_path, monkeypatch):
    (tmp_path / "lib-1.dist-info").mkdir()
    (tmp_path / "lib-1.dist-info/RECORD").write_text("lib/__init__.py,sha256=x,1\nsingle.py,,\n")
    monkeypatch.setattr(sys, "path", [f"{tmp_path}/", *sys.path])
    found = [is_installed(str(tmp_path / name)) for name in ("lib/deep/part.py", "single.py", "model.py")]
    assert found == [True, True, False]
    modules = [{"__name__": name, "__file__": f"{tmp_path}/{name}.py"} for name in ("single", "model")]
    assert list(map(is_script, modules)) == [False, True]
