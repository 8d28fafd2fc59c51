"""Each test has a process of its own, since a failure is a segmentation fault."""

import subprocess
import sys

from gridagent.train.common import set_variables

# The file is run by its path, since its package imports torch.
PRELUDE = f"""
import ctypes, os, random, runpy, subprocess
set_variables = runpy.run_path({set_variables.__file__!r})["set_variables"]
"""


def run(script):
    done = subprocess.run([sys.executable, "-c", PRELUDE + script], capture_output=True, text=True)
    assert done.returncode == 0, (done.returncode, done.stderr)


def test_a_thread_that_is_inside_getenv_keeps_a_whole_array():
    run("""
os.environ["FIRST"] = "moves the array to the heap"
environ = ctypes.c_void_p.in_dll(ctypes.CDLL(None), "environ")
seen = []
for number in range(300):
    entries = (ctypes.c_void_p * len(os.environ)).from_address(environ.value)
    seen.append((entries, list(entries)))
    set_variables({f"ADDED_{number}": "1"})
assert all(list(entries) == before for entries, before in seen)
""")


def test_c_and_children_see_what_python_sees_after_any_mix_with_the_scripts_own_changes():
    run("""
getenv = ctypes.CDLL(None).getenv
getenv.restype = ctypes.c_char_p
chance = random.Random(0)
names = [f"MIXED_{number}" for number in range(200)]
for _ in range(5000):
    name, value = chance.choice(names), chance.choice(["", "0", "a=b", "größer"])
    kind = chance.choices(["ours", "set", "unset"], [30, 1, 10])[0]
    if kind == "ours":
        set_variables({name: value})
    elif kind == "set":
        os.environ[name] = value
    else:
        os.environ.pop(name, None)
    assert getenv(name.encode()) == os.environb.get(name.encode())
inherited = subprocess.check_output(["env", "-0"]).split(b"\\0")
expected = [b"=".join(item) for item in os.environb.items() if item[0].startswith(b"MIXED_")]
assert sorted(entry for entry in inherited if entry.startswith(b"MIXED_")) == sorted(expected)
""")
