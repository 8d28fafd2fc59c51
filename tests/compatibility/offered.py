"""Print the public interface of the gridctl that Python finds, one item a line.

A release's output is kept as COMMIT/offered.txt, and every later tree must print all of its lines.
"""

import argparse
import importlib
import inspect
import pkgutil
from unittest import mock

import msgspec
import typer

import gridagent.cli
import gridctl
from gridctl.actions import catalog
from gridctl.cli.app import root
from gridctl.cli.exits import Exit

#: What the docs name, beside each package's `__all__`.
DOCUMENTED = {
    "gridagent.identity": "",
    "gridagent.train.auto": "",
    "gridagent.train.frameworks": "enable",
    "gridctl.cli": "main",
    "gridctl.cli.docs": "",
    "gridctl.control": "connect ensure main",
    "gridctl.control.__main__": "",
    "gridctl.home": "Home",
}
#: The documented members of `Session`; its other public members are internal.
SESSION = (
    "__init__ accumulation attempt batches close end_step epoch epochs generation is_owner micro"
    " on_takeover portion ranks saved shares step steps weigh"
).split()


def commands(command, context, path):
    yield f"command {path}"
    for place, parameter in enumerate(p for p in command.params if not p.opts[0].startswith("-")):
        yield f"argument {path} #{place}"
        yield from (f"choice {path} #{place} {one}" for one in getattr(parameter.type, "choices", ()))
    for parameter in command.params:
        for flag in (word for word in (*parameter.opts, *parameter.secondary_opts) if word.startswith("-")):
            yield f"flag {path} {flag}" + ("" if parameter.is_flag else " VALUE")
            if flag.startswith("--"):
                yield from (f"choice {path} {flag} {one}" for one in getattr(parameter.type, "choices", ()))
    for name in command.list_commands(context) if hasattr(command, "list_commands") else ():
        yield from commands(command.get_command(context, name), context, f"{path} {name}")


def renamed_commands(group):
    """Each is found as the command line finds it."""
    context = typer.Context(group)
    for earlier in getattr(catalog, "EARLIER_NAMES", ()):
        command, words = group, list(earlier)
        while words:
            _, command, words = command.resolve_command(context, words)
        yield from commands(command, context, " ".join(["gridctl", *earlier]))


def agent_commands():
    with mock.patch.object(
        argparse.ArgumentParser, "parse_args", autospec=True, side_effect=EOFError
    ) as parse:
        try:
            gridagent.cli.main([])
        except EOFError:
            parser = parse.call_args.args[0]
    for name, command in parser._subparsers._group_actions[0].choices.items():
        yield f"command gridagent {name}"
        for action in command._actions:
            yield from (f"flag gridagent {name} {flag}" for flag in action.option_strings)
            yield from (f"choice gridagent {name} {one}" for one in action.choices or ())


def arguments(name, function):
    for place, parameter in enumerate(inspect.signature(function).parameters.values()):
        named_only = parameter.kind in (parameter.KEYWORD_ONLY, parameter.VAR_KEYWORD)
        yield f"parameter {name} {parameter.name}" + ("" if named_only else f" #{place}")


def exported(name, value):
    yield f"name {name}"
    if inspect.isfunction(value):
        yield from arguments(name, value)
    elif inspect.isclass(value) and issubclass(value, msgspec.Struct):
        yield f"fields {name} {' '.join(value.__struct_fields__)}"
    elif inspect.isclass(value):
        members = [key for key in vars(value) if key == "__init__" or not key.startswith("_")]
        for key in SESSION if value.__name__ == "Session" else members:
            member = getattr(value, key)
            yield from exported(f"{name}.{key}", getattr(member, "__func__", member))


def modules():
    for package in (gridctl, gridagent):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            # Programs run as they are imported, and adapters and workers need their libraries.
            if not any(part in found.name for part in ("__main__", "demo.train", "frameworks.", "_child")):
                yield importlib.import_module(found.name)


def structs(kind=msgspec.Struct):
    for child in kind.__subclasses__():
        yield child
        yield from structs(child)


def is_stored(kind):
    """Messages, the model that JSON is made of, and configuration."""
    in_file = kind.__struct_config__.forbid_unknown_fields
    return in_file or kind.__module__.startswith(("gridagent.wire", "gridctl.model"))


def offered():
    group = typer.main.get_command(root)
    yield from commands(group, typer.Context(group), "gridctl")
    yield from renamed_commands(group)
    yield from agent_commands()
    yield from (f"exit {code.name} {code.value}" for code in Exit)
    for module in list(modules()):
        for name in getattr(module, "__all__", ()) if hasattr(module, "__path__") else ():
            yield from exported(f"{module.__name__}.{name}", getattr(module, name))
    for module, names in DOCUMENTED.items():
        yield f"module {module}" if importlib.util.find_spec(module) else ""
        for name in names.split():
            yield from exported(f"{module}.{name}", getattr(importlib.import_module(module), name))
    # Without the class's name, which no file or answer holds.
    for kind in filter(is_stored, structs()):
        yield f"keys {' '.join(sorted(kind.__struct_encode_fields__))}".strip()


if __name__ == "__main__":
    print(*sorted(set(offered())), sep="\n")
