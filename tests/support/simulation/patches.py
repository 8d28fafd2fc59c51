"""Play a story, and print each attribute of a module or a class that has changed meanwhile.

usage: PYTHONPATH=tests python -m support.simulation.patches STORY KEEPER FOLDER
"""

import ast
import os
import sys
from pathlib import Path

_WATCHED = {"gridctl", "gridagent", "obstore", *sys.stdlib_module_names}


def _import_what_the_simulation_imports() -> None:
    """It can patch only what it imports, and must find that recorded already."""
    for path in Path(__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom) and "support" not in ast.unparse(node):
                exec(ast.unparse(node), {})


def _attributes() -> dict[str, object]:
    found = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in _WATCHED:
            continue
        for key, value in list(vars(module).items()):
            found[f"{name}.{key}"] = value
            if isinstance(value, type) and value.__module__ == name:
                found |= {f"{name}.{key}.{member}": one for member, one in vars(value).items()}
    return found


def _is_own_state(name: str, before: object) -> bool:
    """The standard library sets some variables on first use, and counts in private ones."""
    is_private = name.rpartition(".")[2].startswith("_")
    return not name.startswith("grid") and (before is None or (is_private and not callable(before)))


def _is_simulated(value: object) -> bool:
    origin = value if callable(value) else type(value)
    return str(getattr(origin, "__module__", "")).startswith("support.")


def main(name: str, keeper: str, folder: str) -> None:
    _import_what_the_simulation_imports()
    before = _attributes()
    from support.simulation import play, stories

    os.chdir(folder)
    play.play(stories.KNOWN[name], 0, Path(folder), keeper)
    for key, value in _attributes().items():
        has_changed = key in before and value is not before[key] and not _is_own_state(key, before[key])
        if has_changed or _is_simulated(value):
            print(key)
    print("checked", flush=True)
    os._exit(0)  # the simulated threads never end


if __name__ == "__main__":
    main(*sys.argv[1:])
