"""A real S3 server on loopback, with conditional puts and with credentials that it checks."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import boto3

from support.fleets.agents import free_port, wait_for
from support.programs import need

BUCKET = "jobs"
_KEY, _SECRET = "key", "made-up-password-of-the-store"


@dataclass(frozen=True)
class Server:
    """`environ` gives a client its endpoint and credentials."""

    pid: int
    environ: dict[str, str]


@contextlib.contextmanager
def seaweedfs(folder: Path) -> Iterator[Server]:
    """Yield a server with the empty bucket `BUCKET`."""
    weed = need("weed")
    folder.mkdir()
    user = {"name": "u", "credentials": [{"accessKey": _KEY, "secretKey": _SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    ports = {
        f"{part}.port{kind}": free_port()
        for part in ("master", "volume", "filer", "s3")
        for kind in ("", ".grpc")
    }
    words = [weed, "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-dir=.", "-s3", "-s3.config=s3.json"]
    words += [
        "-master.telemetry=false",
        "-master.volumeSizeLimitMB=256",
        "-volume.max=100",
        "-volume.minFreeSpacePercent=0",
    ]
    words += ["-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items())]
    url = f"http://127.0.0.1:{ports['s3.port']}"
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(words, cwd=folder, stdout=log, stderr=log) as server,
    ):
        try:
            client = boto3.client(
                "s3", "us-east-1", endpoint_url=url, aws_access_key_id=_KEY, aws_secret_access_key=_SECRET
            )

            def is_writable() -> bool:
                assert server.poll() is None, (folder / "log").read_text()[-2000:]
                with contextlib.suppress(Exception):
                    client.create_bucket(Bucket=BUCKET)
                with contextlib.suppress(Exception):
                    return bool(client.put_object(Bucket=BUCKET, Key="ready", Body=b"x" * 100_000))
                return False

            wait_for("the bucket can be written", is_writable)
            environ = {"AWS_ENDPOINT_URL": url, "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1"}
            yield Server(server.pid, environ | {"AWS_ACCESS_KEY_ID": _KEY, "AWS_SECRET_ACCESS_KEY": _SECRET})
        finally:
            server.kill()
