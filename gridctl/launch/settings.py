"""Write the configuration of a job's own controller. Functions raise `OSError`."""

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path

from gridagent.common.host.fsync import write_file
from gridctl.common import shared_files
from gridctl.common.job_folder import JobFolder
from gridctl.common.shared_files import Folder
from gridctl.errors import UsageError
from gridctl.home import Home
from gridctl.model.recovery.protection import Protect

_MAIL_ADDRESS = re.compile(r"(?:mailto:)?([^@\s:/]+@[^@\s:/]+)")


def toml(values: Mapping[str, object]) -> str:
    """Return a line for each key. Strings, numbers, booleans and lists of those are the same as in JSON."""
    return "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items())


def check(top: Path, files: Folder = shared_files) -> list[Protect]:
    """Return the policy's `[[protect]]` tables.

    Raises `ConfigError` for a mistake in the folder's files, with which the controller could not start.
    """
    tables: list[Protect] = []
    policy_text = (top / "policy.toml").read_bytes() if "policy.toml" in files.names(top) else b""
    if re.search(rb"(?m)^\s*[^#\s]", policy_text):  # loading takes a while, and most have only comments
        from gridctl.config.files import load_policy

        tables = list(load_policy(Home.at(top)).protect)
    if (top / "notify.toml").exists():
        from gridctl.notify.config import load

        load(top / "notify.toml")
    return tables


def receiver_for(target: str) -> dict[str, object]:
    """Return the receiver that --notify stands for. Raises `UsageError`."""
    if mail := _MAIL_ADDRESS.fullmatch(target):
        return {"kind": "mail", "url": "smtp://localhost:25", "sender": mail[1], "to": [mail[1]]}
    url = target
    if target.startswith("env:"):
        url = os.environ.get(target.removeprefix("env:"), "")
    elif target.startswith("file:"):
        path = Path(target.removeprefix("file:")).expanduser().absolute()
        url = path.read_text("utf-8", "replace").strip() if path.is_file() else ""
        target = f"file:{path}"
    if not re.match(r"https?://[^/\s]+\S*$", url):
        raise UsageError(
            "--notify takes a mail address, the https:// URL of a Slack or other webhook, or env:NAME or"
            " file:PATH that holds such a URL"
        )
    is_slack = bool(re.match(r"https://hooks\.slack(-gov)?\.com/", url)) or url.endswith("/slack")
    return {"kind": "slack" if is_slack else "webhook", "url": target}


def prepare_home(job: JobFolder, notify: str) -> None:
    """Remove what an earlier start has left in the controller's home, and store the receiver of --notify."""
    home = Home.at(job.home)
    for path in (home.stopped_file, home.state / "cursors.json", home.config / "notify.toml"):
        path.unlink(missing_ok=True)
    write_fleet(job, {}, asks_slurm=False)
    if notify:
        receiver = toml({"name": "notify", **receiver_for(notify)})
        route = toml({"name": "all", "receivers": ["notify"]})
        _replace(home.config / "notify.toml", f"[[receiver]]\n{receiver}\n[[route]]\n{route}")


def write_fleet(job: JobFolder, urls: Mapping[str, str], *, asks_slurm: bool) -> None:
    """Write fleet.toml, with each node's agent."""
    tables = [f"[fleet]\n{toml({'name': job.name})}"]
    if asks_slurm:
        tables.append(f"[slurm]\n{toml({'manage_nodes': False})}")
    tables += [f"[[node]]\n{toml({'name': name, 'url': url})}" for name, url in urls.items()]
    _replace(job.home / "fleet.toml", "\n".join(tables))


def _replace(path: Path, text: str) -> None:
    write_file(path, text.encode(), 0o600, durable=False)
