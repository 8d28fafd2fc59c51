"""Collect what is wrong in the files of a home, for commands, `gridctl doctor` and the console."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from gridagent.common.toml_file import WARNINGS_MAX, nearest
from gridagent.wire import DEFAULT_TENANT
from gridctl.common import toml_file
from gridctl.config.files import PLACES, Fleet, check_fleet, check_policy, check_tenants, load_tenants
from gridctl.errors import ConfigError
from gridctl.home import CONFIG_ENDINGS, Home
from gridctl.model.incident_kinds import KINDS
from gridctl.model.maintenance import TICKETS
from gridctl.model.policy import Policy
from gridctl.model.recovery import ladder
from gridctl.notify.check import route_warnings
from gridctl.notify.config import Config


class Problems(NamedTuple):
    """Each text names its file and, if known, the line."""

    errors: list[str]  #: a file cannot be used
    warnings: list[str]  #: a file is used, but not all of it does what it seems to say


def config_warnings(home: Home, racks: Mapping[str, str] | None = None) -> list[str]:
    """Return the warnings about the files that can be loaded; see `config_problems`."""
    return config_problems(home, racks).warnings


def config_problems(home: Home, racks: Mapping[str, str] | None = None) -> Problems:
    """Check the home's TOML files, as far as they exist. Raises nothing.

    `racks` has the rack of each node that has answered; an agent.toml may set one that fleet.toml lacks.
    """
    found, fleet = Problems([], list(_misnamed(home))), None
    for path in (home.fleet_file, home.policy_file, home.notify_file, home.tenants_file, home.finops_file):
        try:
            if not path.exists():
                continue
            if path == home.fleet_file:
                fleet, warnings = check_fleet(home)
            elif path == home.policy_file:
                policy, warnings = check_policy(home)
                warnings += _attestation_warnings(home, policy)
            elif path == home.tenants_file:
                warnings = check_tenants(home, fleet)[1]
            elif path == home.finops_file:
                from gridctl.finops.plausible import doubts
                from gridctl.finops.scenario_file import read_scenario

                warnings = [text for _, text in doubts(read_scenario(path))]
            else:
                warnings = _notify_warnings(home, fleet, racks or {})
            found.warnings.extend(warnings[:WARNINGS_MAX])
        except (ConfigError, OSError) as error:
            found.errors.append(str(error))
    return found


def incident_kinds() -> set[str]:
    """Return every kind that an incident can have."""
    from gridctl.rules.listing import all_rows  # reads every table

    return {*(row.kind for row in all_rows()), *TICKETS, *ladder.KINDS, *KINDS}


def _attestation_warnings(home: Home, policy: Policy) -> Iterator[str]:
    if (rules := policy.attestation).mode == "off":
        return
    from gridctl.trust.tpm.endorsement import load_authorities
    from gridctl.trust.tpm.structures import NotAttested

    where = toml_file.document(home.policy_file).where("attestation", "mode")
    if rules.mode != policy.attestation_mode:
        yield f"{where}: require_attestation = true overrides this mode; remove one of them"
    try:
        load_authorities(rules.endorsement_ca, home.config)
    except NotAttested as error:
        yield f"{where}: no node can be attested: {error}"
    if not rules.reference:
        yield f"{where}: no node can be attested without reference values: run `gridctl attest baseline`"


def _notify_warnings(home: Home, fleet: Fleet | None, reported: Mapping[str, str]) -> list[str]:
    file = toml_file.document(home.notify_file)
    config, warnings = toml_file.checked(file, Config, PLACES)
    values: dict[str, Collection[str]] = {}
    racks: dict[str, str] = {}
    if fleet and fleet.node:
        values["node"] = {node.name for node in fleet.node}
        if all(node.rack or node.name in reported for node in fleet.node):
            racks = {node.name: reported.get(node.name, node.rack) for node in fleet.node}
            values["rack"] = set(racks.values())
    if any("tenant" in route.match for route in config.route):
        with suppress(ConfigError):  # reported with its own file
            values["tenant"] = {*load_tenants(home).by_name, DEFAULT_TENANT}
    if any("kind" in route.match for route in config.route):
        values["kind"] = incident_kinds()
    return [*warnings, *islice(route_warnings(config, values, racks, file.where), WARNINGS_MAX)]


def _misnamed(home: Home) -> Iterator[str]:
    """Yield a warning for each file, such as policy.yaml, that seems to be meant as one that is missing."""
    missing = {
        path.stem: path for path in (home.policy_file, home.notify_file, home.tenants_file, home.finops_file)
    }
    try:
        names = sorted(path.name for path in home.config.iterdir())
    except OSError:
        return
    for name in names:
        if name.lower().endswith(CONFIG_ENDINGS):
            stem = name.partition(".")[0]
            meant = "notify" if stem.lower().startswith("notif") else nearest(stem, missing)
            if meant and missing[meant].name not in names and ".example" not in name:
                yield f"{home.config / name} is not read; did you mean {missing[meant].name}?"
