"""Every key of every TOML file, from the structs that load it and their `#:` comments."""

# ruff: noqa: E501

import inspect
import json
import re
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect as types
from source import comments, prose, table

from gridagent.common.home import AgentConfig
from gridctl.control.hosted.settings import KINDS
from gridctl.finops.inputs import Input, catalogue
from gridctl.notify.config import LABELS
from gridctl.tui.app import known_keys
from gridctl.tui.settings import keys, themes

_PAGE = """\
# Configuration

The files are TOML, in `~/.config/gridctl` or `$GRIDCTL_HOME`; `agent.toml` is in each agent's home. `gridctl config validate` checks the controller's
files, `gridctl config show` prints each setting with its origin, and `gridctl config schema FILE` prints a JSON Schema for your editor.
Save them as UTF-8. UTF-16 with a byte order mark is read too, and so is Windows-1252, except in `agent.toml`.

| File | Holds | An unknown key is |
|---|---|---|
| [`fleet.toml`](#fleettoml) | nodes, switches, cooling zones and the scheduler | a warning; in the tables after `[[node]]`, an error |
| [`policy.toml`](#policytoml) | what gridctl may do | an error |
| [`notify.toml`](#notifytoml) | who is notified | an error |
| [`tenants.toml`](#tenantstoml) | whose jobs and nodes are whose | an error |
| [`ha/ha.toml`](#hahatoml) | one of several controllers | an error |
| [`agent.toml`](#agenttoml) | a node | a warning |
| [`finops.toml`](#finopstoml) | prices, the budget and other inputs of `gridctl finops` | an error |
| [`keys.toml`](#keystoml), [`themes/NAME.toml`](#themesnametoml) | the console's keys and colours | an error when the console starts |

A file with an error is not used, and a running controller keeps the previous version. While `fleet.toml` or `policy.toml` is broken, it plans and starts
nothing. A file with a warning is used. A number outside its range is an error, or is replaced with a warning: by the default if it is too low, and by the
highest allowed if it is too high.

## Values

### Durations

| Form | Examples |
|---|---|
| with units: `ms`, `s`, `m`, `h`, `d`, `w`, or their names | `90s`, `1.5h`, `1h30m`, `2 days` |
| Slurm's `HH:MM:SS` and `DAYS-HH[:MM[:SS]]` | `00:30:00`, `1-12:00:00` |

They work in flags, filters (`opened>1h30m`), the console's `:arm` and `:seek`, and every key that ends in a unit of time: `window_h = "1d12h"`.
A plain number is in the unit that the key or flag names. `1:30` is refused, because it may mean hours or minutes; only `:seek` takes it, as
minutes and seconds.

### Quantities

A number may be in quotes, with a unit that fits its key: `capacity_w = "400 kW"`, `uplink_gbps = "3.2 Tbit/s"`, `spool_bytes_max = "2 GiB"`,
`fleet_hour_share = "10%"`, `price_usd_per_gpu_h = "$4.10/hr"`. `"400,000"` is refused, because the comma may be a decimal mark.
A name that is all digits needs no quotes: `rack = 12`.

### Windows

| Form | Examples |
|---|---|
| days, times and a time zone | `'Sat 02:00-06:00 Europe/Berlin'`, `'Sat,Sun 2:00-6:00 UTC'`, `'Mon-Fri 22:00-04:00 UTC'` |
| dates in place of days | `'2027-01-09 22:00-04:00 UTC'` |
| from now | `now+1h30m` |

A maintenance uses the first window with time for a node. Windows that touch are one: `'Sat,Sun 00:00-24:00 UTC'` is the whole weekend.

### Hostlists

Names are separated by commas or spaces, and brackets hold ranges, as in Slurm: `gpu-[001-004,010]`, `r[1-2]n[1-4]`, `gpu-001, gpu-002`.
Quote them in a shell. In a file, a list works too: `nodes = ["gpu-[001-004]", "login1"]`. Names of jobs take the patterns `*` and `?`.

## fleet.toml

{fleet}

## policy.toml

See [the policy](../deploy/policy.md). The first keys belong at the top of the file, before any table.

{policy}

## notify.toml

See [paging](../deploy/paging.md). The labels are {labels}.

{notify}

## tenants.toml

See [people and tenants](../security/people-and-tenants.md).

{tenants}

## ha/ha.toml

See [availability](../deploy/availability.md). A change takes effect when the controller restarts.

{ha}

## agent.toml

`gridagent join` writes the first version. For `sources`, see [telemetry sources](telemetry.md).

{agent}

## finops.toml

See [costs](../operate/costs.md). A file for `--scenario` has the same keys, and each is also a flag. Tables only group them. A value is a number,
`[low, high]` or `[low, value, high]`, where the range holds 90 %. The default applies where neither a flag, a file nor the fleet's record gives a value.

{finops}

## keys.toml

Each line gives a binding of [the console](../operate/console.md) other keys, as in `"view.nodes" = "v,f2"`. These are reserved: {reserved}.

{keys}

## themes/NAME.toml

A file with the name of a built-in theme replaces it.

{theme}
"""


def page() -> str:
    files = {**KINDS, "agent": AgentConfig, "theme": themes._File}
    del files["finops"]
    bindings = sorted(known_keys().items())
    return _PAGE.format(
        **{name: "\n\n".join(_sections(types.type_info(kind), "")) for name, kind in files.items()},
        labels=", ".join(f"`{label}`" for label in LABELS),
        finops=table("Key | Unit | Default | Meaning", map(_input, catalogue().values())),
        reserved=", ".join(f"`{key}`" for key in sorted(keys.RESERVED)),
        keys=table("Binding | Default | Action", (_binding(name, one) for name, one in bindings)),
    )


def _sections(struct: types.StructType, path: str) -> Iterator[str]:
    """Yield the table of a struct's plain keys, and then a section for each of its tables."""
    said = comments(struct.cls)
    tables = {field.name: found for field in struct.fields if (found := _table(field.type))}
    plain = [field for field in struct.fields if field.name not in tables]
    if missing := [field.name for field in plain if not said[field.name]]:
        raise SystemExit(f"{inspect.getfile(struct.cls)}: describe {', '.join(missing)} in a `#:` comment")
    if plain:
        rows = ((f"`{f.encode_name}`", _type(f.type), _default(f), prose(said[f.name])) for f in plain)
        yield table("Key | Type | Default | Meaning", rows)
    for name, (form, inner) in tables.items():
        title = form.format(path + name)
        yield f"### `{title}`"
        yield " ".join(prose(text) for text in (_about(inner.cls), said[name]) if text)
        yield from _sections(inner, f"{path}{name}.")


def _about(kind: type) -> str:
    """Return a struct's docstring without the name of its table, which the heading has."""
    name = r"`\[[\w.\[\]]+`(?: of \w+\.toml)?"
    return re.sub(rf"^(?:An? )?{name}[.:;] ?|, {name}", "", kind.__doc__ or "").strip()


def _table(kind: Any) -> tuple[str, types.StructType] | None:
    """Return the form of a table's header and its struct; None for a plain key."""
    match kind:
        case types.StructType():
            return "[{}]", kind
        case types.CollectionType(item_type=types.StructType() as inner):
            return "[[{}]]", inner
        case types.DictType(value_type=types.StructType() as inner):
            return "[{}.N]", inner
        case types.UnionType():
            return _table(kind.types[0])
    return None


def _type(kind: Any) -> str:
    match kind:
        case types.Metadata():
            usable = (kind.extra or {}).get("usable")
            return _type(kind.type) if usable is None else _number_type(kind.type, *usable)
        case types.UnionType():
            return " or ".join(_type(one) for one in kind.types if not isinstance(one, types.NoneType))
        case types.LiteralType():
            return " or ".join(f"`{json.dumps(value)}`" for value in kind.values)
        case types.CollectionType():
            return f"list of {_type(kind.item_type)}"
        case types.DictType():
            return f"table of {_type(kind.value_type)}"
        case types.IntType() | types.FloatType():
            return _number_type(kind)
    return {types.StrType: "text", types.BoolType: "boolean"}[type(kind)]


def _number_type(kind: Any, lowest: float | None = None, highest: float | None = None) -> str:
    """Return the type with its range. An upper bound that only guards against absurd values is left out."""
    lowest = lowest if kind.ge is kind.gt is None else kind.ge
    bounds = {"above": kind.gt, "from": lowest, "below": kind.lt, "up to": highest or kind.le}
    shown = (f"{word} {_number(n)}" for word, n in bounds.items() if n is not None and n < 1e6)
    return " ".join(["integer" if isinstance(kind, types.IntType) else "number", *shown])


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 1000 else f"{value:g}"


def _default(field: types.Field) -> str:
    if field.required:
        return "required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    return "unset" if value is None else f"`{json.dumps(value)}`"


def _input(one: Input) -> tuple[str, ...]:
    prior = one.default
    default = (
        ""
        if prior is None
        else _number(prior.value)
        + (f" ({_number(prior.low)} to {_number(prior.high)})" if prior.low != prior.high else "")
    )
    return f"`{one.name}`", one.unit, default, prose(one.help)


def _binding(name: str, one: Any) -> tuple[str, ...]:
    return (
        f"`{name}`",
        f"`{one.key}`",
        prose(one.tooltip or one.description or name.rpartition(".")[2].replace("_", " ")),
    )
