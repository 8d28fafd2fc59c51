"""The controller's init container: create or join the fleet, and apply the chart's configuration.

It runs before every start, so each step may be repeated. Only this container is given the root key's
passphrase.
"""

import hashlib
import json
import os
import re
import sys
import tempfile
import time
import tomllib
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
from cryptography import x509

from gridctl.common import toml_file
from gridctl.config.ha_settings import Settings, ha_folder, load_settings
from gridctl.control.config_check import config_problems
from gridctl.control.fleet.trust import admissions
from gridctl.errors import ConfigError, GridctlError, Refused
from gridctl.ha.shared import changing_files
from gridctl.home import Home
from gridctl.trust import Authority, write_file

WHO = "helm"
MARKER = "# The chart's values replace all above this line at each start. Nodes that join are added below."
RENEW_BEFORE_S = 60 * 86400.0


class Pod(msgspec.Struct, frozen=True, kw_only=True, rename=lambda name: f"CHART_{name.upper()}"):
    """The container's environment."""

    name: str
    config: str  #: the folder of the chart's files
    listen: str
    passphrase: str
    database: str = ""
    sealing_key: str = ""
    history: str = ""

    @property
    def fleet(self) -> str:
        return str(merged(Home.at(self.config))["fleet"]["name"])


def prepare(home: Home, pod: Pod) -> None:
    """Make `home` ready for `gridctl watch`. Raises `GridctlError`."""
    wanted = Home.at(pod.config)
    if errors := config_problems(wanted).errors:
        raise ConfigError(f"correct the chart's values: {errors[0]}")
    home.make_state()
    if settings := load_settings(home):
        _update_access(home, pod, settings)
    elif pod.database:
        _enter_database(home, pod)
    else:
        _create_fleet(home, pod)
    if (fleet := Authority(home.trust).fleet) != pod.fleet:
        raise ConfigError(f"this volume holds the fleet {fleet}, which cannot be renamed: set fleet={fleet}")
    try:
        with changing_files(home):
            _configure(home, wanted)
            _renew_issuer(home, pod)
    except Refused as error:  # the controller must start, to tell people that its database is gone
        print(f"the other controllers get this configuration later: {error}")
        _configure(home, wanted)


def _create_fleet(home: Home, pod: Pod) -> None:
    if not home.trust.exists():
        made = Authority.init(home.trust, pod.fleet, ask=lambda _: pod.passphrase, say=print)
        admissions.record(home, "init", made.fleet, WHO, serials=made.serials())
    if not home.fleet_file.exists():
        _configure(home, Home.at(pod.config))


def _configure(home: Home, wanted: Home) -> None:
    before = toml_file.document(home.fleet_file).text if home.fleet_file.exists() else f"{MARKER}\n"
    _, marker, nodes = before.partition(MARKER)
    if not marker:
        raise ConfigError(f"{home.fleet_file}: put this line before the [[node]] tables: {MARKER}")
    write_file(home.fleet_file, f"{as_toml(merged(wanted))}\n{MARKER}{nodes}".encode(), 0o600)
    for source, target in ((wanted.policy_file, home.policy_file), (wanted.notify_file, home.notify_file)):
        if source.exists() or target.exists():  # emptied, because other controllers restore a deleted file
            write_file(target, source.read_bytes() if source.exists() else b"", 0o600)


def _renew_issuer(home: Home, pod: Pod) -> None:
    issuer = x509.load_pem_x509_certificate((home.trust / "issuer.crt").read_bytes())
    if issuer.not_valid_after_utc.timestamp() - time.time() > RENEW_BEFORE_S:
        return
    authority = Authority(home.trust)
    try:
        authority.renew_issuer(lambda _: pod.passphrase)
    except GridctlError as error:  # the old issuer may last for weeks, and `doctor` warns of its end
        print(f"the issuer was not renewed: {error}")
    else:
        admissions.record(home, "renew-issuer", authority.fleet, WHO, serials=authority.serials())


def _enter_database(home: Home, pod: Pod) -> None:
    """The first pod fills an empty database. Others join, as does the first after the loss of its volume."""
    from gridctl.ha import move

    key = hashlib.sha256(pod.sealing_key.encode()).digest()
    while not _is_filled(pod.database, key):
        if pod.name.endswith("-0"):
            _create_fleet(home, pod)
            wanted = msgspec.structs.replace(
                move.prepare(home, pod.database, pod.listen, pod.history), key=key
            )
            move.enable(home, wanted, {"who": WHO, "reason": "the chart's values name a database"})
            return
        print("waiting for the first controller to fill the database", flush=True)
        time.sleep(2)
    settings = Settings(listen=pod.listen, history=pod.history)
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(msgspec.json.encode(move.Invitation(database=pod.database, key=key, settings=settings)))
        move.join(home, Path(file.name), pod.listen, WHO)


def _is_filled(url: str, key: bytes) -> bool:
    from gridctl.ha.cluster import Cluster

    with closing(Cluster(url, key)) as cluster:
        has_tables = cluster.database.run("SELECT to_regclass('gridctl.cluster')")[0][0]
        return bool(has_tables and cluster.state().urls)


def _update_access(home: Home, pod: Pod, settings: Settings) -> None:
    """Follow a new password of the database, and a new name of this controller."""
    from gridctl.ha.cluster import URL_FILE

    if not pod.database:
        raise ConfigError("this fleet is in PostgreSQL: set postgres.secret, or first `gridctl ha disable`")
    write_file(ha_folder(home) / URL_FILE, f"{pod.database}\n".encode(), 0o600)
    file = ha_folder(home) / "ha.toml"
    write_file(file, file.read_bytes().replace(settings.listen.encode(), pod.listen.encode()), 0o600)


def merged(given: Home) -> dict[str, Any]:
    """Return the folder's fleet.toml, if any, with each value of its values.json that is set."""
    tables = tomllib.loads(toml_file.document(given.fleet_file).text) if given.fleet_file.exists() else {}
    for name, values in json.loads((given.config / "values.json").read_bytes()).items():
        tables.setdefault(name, {}).update({key: value for key, value in values.items() if value})
    tables["fleet"].setdefault("name", "fleet")
    return tables


def as_toml(document: dict[str, Any]) -> str:
    """Return TOML to which further [[node]] tables can be appended."""
    plain, lines = {}, []
    for name, value in document.items():
        if isinstance(value, dict):
            lines += [f"[{_key(name)}]", *_pairs(value), ""]
        elif isinstance(value, list) and all(isinstance(item, dict) for item in value):
            for item in value:
                lines += [f"[[{_key(name)}]]", *_pairs(item), ""]
        else:
            plain[name] = value
    return "\n".join([*_pairs(plain), *lines])


def _pairs(table: dict[str, Any]) -> list[str]:
    return [f"{_key(key)} = {_value(value)}" for key, value in table.items()]


def _key(key: str) -> str:
    return key if re.fullmatch(r"[\w-]+", key, re.ASCII) else _value(key)


def _value(value: object) -> str:
    if isinstance(value, dict):
        return f"{{{', '.join(_pairs(value))}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, str | bool):  # JSON's escapes are TOML's, except for DEL
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value)


if __name__ == "__main__":
    try:
        prepare(Home.find(), msgspec.convert(dict(os.environ), Pod))
    except (GridctlError, OSError, msgspec.ValidationError) as problem:
        sys.exit(f"gridctl: {problem}")
