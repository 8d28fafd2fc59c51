"""Real S3 servers on this machine: moto, and Ceph's gateway over one monitor and one OSD in memory."""

import os
import subprocess
import sys
import tempfile
import urllib.request
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.programs import need

SERVE = """
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server
server = make_server("127.0.0.1", 0, DomainDispatcherApplication(create_backend_app), threaded=True)
print(server.port, flush=True)
server.serve_forever()
"""
CEPH = """[global]
fsid = {fsid}
mon host = [v2:127.0.0.1:{monitor}]
public addr = 127.0.0.1
keyring = {root}/keyring
run dir = {root}
log file = {root}/$name.log
mon cluster log file = {root}/cluster.log
mon data = {root}/mon
mon data avail crit = 1
osd data = {root}/osd
osd objectstore = memstore
osd pool default size = 1
osd pool default pg num = 1
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
rgw data = {root}
rgw frontends = beast endpoint=127.0.0.1:{port}
"""


@contextmanager
def moto() -> Iterator[tuple[str, int]]:
    """Run moto; yield its URL and pid."""
    with subprocess.Popen(
        [sys.executable, "-c", SERVE], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as server:
        try:
            yield f"http://127.0.0.1:{server.stdout.readline().strip()}", server.pid
        finally:
            server.kill()


@contextmanager
def ceph() -> Iterator[tuple[str, int]]:
    """Run Ceph's gateway; yield its URL and pid. The access key is "a", the secret "b"."""
    need("radosgw", "ceph-mon", "ceph-osd")
    with tempfile.TemporaryDirectory() as root, ExitStack() as daemons:
        fsid, osd, port, monitor = uuid.uuid4(), uuid.uuid4(), free_port(), free_port()
        Path(root, "ceph.conf").write_text(CEPH.format(fsid=fsid, root=root, port=port, monitor=monitor))
        Path(root, "osd").mkdir()
        there = {"cwd": root, "env": {**os.environ, "CEPH_CONF": f"{root}/ceph.conf"}}

        def do(command: str) -> None:
            subprocess.run(command, shell=True, check=True, timeout=DEADLINE_S, **there)

        def serve(command: str) -> int:
            daemon = daemons.enter_context(subprocess.Popen([*command.split(), "-f"], **there))
            daemons.callback(daemon.kill)
            return daemon.pid

        do("ceph-authtool --create-keyring keyring")
        for name in ("mon.", "client.admin", "osd.0"):
            do(f"ceph-authtool keyring --gen-key -n {name} --cap mon 'allow *' --cap osd 'allow *'")
        do(f"monmaptool --create --fsid {fsid} --addv a [v2:127.0.0.1:{monitor}] monmap")
        do("ceph-mon --mkfs -i a --monmap monmap")
        serve("ceph-mon -i a")
        do(f"ceph osd create {osd} && ceph-osd -i 0 --mkfs --osd-uuid {osd}")
        serve("ceph-osd -i 0")
        do("radosgw-admin user create --uid a --display-name a --access-key a --secret b")
        pid, url = serve("radosgw -n client.admin --no-mon-config"), f"http://127.0.0.1:{port}"
        wait_for("the gateway answers", lambda: urllib.request.urlopen(url).read())
        yield url, pid
