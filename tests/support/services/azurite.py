"""Microsoft's emulator of Azure's blob storage on loopback, with an account of its own."""

import base64
import contextlib
import email.utils
import hmac
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx

from support.fleets.agents import free_port, wait_for
from support.programs import need
from support.services.seaweedfs import BUCKET, Server

_ACCOUNT, _KEY = "account", b"the key of this test"


@contextlib.contextmanager
def azurite(folder: Path) -> Iterator[Server]:
    """Yield a server with the empty container `BUCKET`."""
    folder.mkdir()
    port = free_port()
    url = f"http://127.0.0.1:{port}/{_ACCOUNT}"
    key = base64.b64encode(_KEY).decode()
    words = [
        need("azurite-blob"),
        "--blobHost=127.0.0.1",
        f"--blobPort={port}",
        "--skipApiVersionCheck",
        "--disableTelemetry",
    ]
    environ = {**os.environ, "AZURITE_ACCOUNTS": f"{_ACCOUNT}:{key}"}
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(words, cwd=folder, env=environ, stdout=log, stderr=log) as server,
    ):
        try:
            wait_for("the container is made", lambda: _make_container(url))
            account = {"AZURE_STORAGE_ACCOUNT_NAME": _ACCOUNT, "AZURE_STORAGE_ACCOUNT_KEY": key}
            yield Server(server.pid, account | {"AZURE_STORAGE_ENDPOINT": url, "AZURE_ALLOW_HTTP": "true"})
        finally:
            server.kill()


def _make_container(url: str) -> bool:
    headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    resource = f"/{_ACCOUNT}/{_ACCOUNT}/{BUCKET}\nrestype:container"
    signed = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items()) + resource
    signature = base64.b64encode(hmac.digest(_KEY, signed.encode(), "sha256")).decode()
    headers["Authorization"] = f"SharedKey {_ACCOUNT}:{signature}"
    with contextlib.suppress(httpx.TransportError):
        httpx.put(f"{url}/{BUCKET}?restype=container", headers=headers, trust_env=False).raise_for_status()
        return True
    return False
