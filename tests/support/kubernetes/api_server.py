"""A real etcd and API server, with RBAC and service-account tokens. Nothing schedules or runs a pod."""

import json
import os
import secrets
import ssl
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

from support.fleets.agents import free_port, wait_for
from support.kubernetes.programs import output
from support.programs import need

PATIENCE_S = 300
RBAC = "rbac.authorization.k8s.io"


class ApiServer:
    """`kubeconfig` is an administrator's. Tests share the server: each takes names of its own."""

    def __init__(self, root: Path, address: str = "127.0.0.1", port: int = 0) -> None:
        self.root, self.address, self.port = root, address, port or free_port()
        self.url, self.ca = f"https://{address}:{self.port}", root / "ca.crt"
        self.enter: list[str] = []  # put before every command
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._etcd = f"http://127.0.0.1:{free_port()}"
        self._make_certificates()
        self.token = self._user("admin", "system:masters")
        self.kubeconfig = self.kubeconfig_with(self.token)
        self._http = httpx.Client(
            base_url=self.url,
            verify=ssl.create_default_context(cafile=self.ca),
            headers={"Authorization": f"Bearer {self.token}"},
            timeout=PATIENCE_S,
            trust_env=False,
        )

    def start(self, *flags: str) -> None:
        """Also after `stop`: the data and the port are the same."""
        if "etcd" not in self._processes:
            urls = f"--listen-client-urls {self._etcd} --advertise-client-urls {self._etcd}"
            peers = f"--listen-peer-urls http://127.0.0.1:{free_port()}"
            self.spawn("etcd", need("etcd"), *f"--data-dir etcd {urls} {peers}".split())
        options = f"""--etcd-servers {self._etcd} --bind-address {self.address} --secure-port {self.port}
            --advertise-address {self.address} --endpoint-reconciler-type none
            --service-cluster-ip-range 10.96.0.0/24 --tls-cert-file api.crt --tls-private-key-file api.key
            --token-auth-file users.csv --authorization-mode Node,RBAC --allow-privileged
            --enable-admission-plugins NodeRestriction --enable-priority-and-fairness=false
            --service-account-issuer https://kubernetes.default.svc
            --service-account-key-file api.crt --service-account-signing-key-file api.key
            --kubelet-client-certificate api.crt --kubelet-client-key api.key
            --kubelet-preferred-address-types InternalIP"""
        self.spawn("api", need("kube-apiserver"), *options.split(), *flags)
        wait_for("the API server is ready", self._ready)

    def stop(self, name: str = "api") -> None:
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def restart(self) -> None:
        self.stop()
        self.start()

    def close(self) -> None:
        self._http.close()
        for name in reversed(list(self._processes)):
            self.stop(name)

    def spawn(self, name: str, *argv: str | Path) -> None:
        """Start a process that ends with the tests, even if they are killed. It writes to NAME.log."""
        with (self.root / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [*self.enter, "setpriv", "--pdeathsig", "KILL", *argv],
                cwd=self.root,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @property
    def environment(self) -> dict[str, str]:
        """Leads a client to this server, and to no cluster or proxy of the user's."""
        return {"PATH": os.environ["PATH"], "HOME": str(self.root), "KUBECONFIG": str(self.kubeconfig)}

    def request(self, method: str, path: str, body: Any = None) -> httpx.Response:
        """As the administrator. A PATCH is a merge patch."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        return self._http.request(method, path, json=body, headers={"Content-Type": kind})

    def call(self, method: str, path: str, body: Any = None) -> Any:
        answer = self.request(method, path, body)
        assert answer.is_success, answer.text
        return answer.json()

    def run(self, name: str, *args: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        argv = [*self.enter, need(name), *args]
        return subprocess.run(argv, env=self.environment, input=stdin, capture_output=True, text=True)

    def kubectl(self, *args: str | Path, stdin: str = "") -> str:
        return output(self.run("kubectl", *args, stdin=stdin))

    def helm(self, *args: str | Path, stdin: str = "") -> str:
        return output(self.run("helm", *args, stdin=stdin))

    def apply(self, *objects: dict[str, Any]) -> None:
        self.kubectl("apply", "-f", "-", stdin="\n".join(map(json.dumps, objects)))

    def namespace(self) -> str:
        """A new namespace, with the default service account that a pod needs."""
        name = f"test-{secrets.token_hex(4)}"
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        self.request("POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
        return name

    def token_of(self, namespace: str, account: str, *, pod: str = "", audience: str = "") -> str:
        """With `pod`, the token that a kubelet would give that pod."""
        spec: dict[str, Any] = {"audiences": [audience] if audience else []}
        if pod:
            spec["boundObjectRef"] = {"apiVersion": "v1", "kind": "Pod", "name": pod}
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        return self.call("POST", path, {"spec": spec})["status"]["token"]

    def kubeconfig_with(self, token: str) -> Path:
        path = self.root / f"{secrets.token_hex(4)}.kubeconfig"
        cluster = {"server": self.url, "certificate-authority": str(self.ca)}
        document = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path.touch(0o600)
        path.write_text(json.dumps(document))
        return path

    def kubeconfig_allowed(self, rules: Sequence[dict[str, list[str]]]) -> Path:
        """The kubeconfig of a new service account that has these rules of a ClusterRole, and no others."""
        name = self.namespace()
        named = {"metadata": {"name": name}}
        probe = {"nonResourceURLs": [f"/{name}"], "verbs": ["get"]}
        self.call("POST", f"/apis/{RBAC}/v1/clusterroles", named | {"rules": [*rules, probe]})
        binding = {
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": name}],
        }
        self.call("POST", f"/apis/{RBAC}/v1/clusterrolebindings", named | binding)
        asked = {
            "user": f"system:serviceaccount:{name}:default",
            "nonResourceAttributes": {"path": f"/{name}", "verb": "get"},
        }
        reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
        wait_for("the role applies", lambda: self.call("POST", reviews, {"spec": asked})["status"]["allowed"])
        return self.kubeconfig_with(self.token_of(name, "default"))

    def _user(self, name: str, group: str) -> str:
        with (self.root / "users.csv").open("a") as users:
            users.write(f"{(token := secrets.token_hex(16))},{name},{name},{group}\n")
        return token

    def _make_certificates(self) -> None:
        new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 7"
        for options in (
            "-subj /CN=test-ca -keyout ca.key -out ca.crt -addext keyUsage=critical,keyCertSign",
            "-subj /CN=api -keyout api.key -out api.crt -CA ca.crt -CAkey ca.key"
            f" -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{self.address}",
        ):
            argv = [need("openssl"), *new.split(), *options.split()]
            output(subprocess.run(argv, cwd=self.root, capture_output=True, text=True))

    def _ready(self) -> bool:
        for name in ("etcd", "api"):
            assert self._processes[name].poll() is None, (self.root / f"{name}.log").read_text()[-2000:]
        with suppress(httpx.TransportError):
            return self.request("GET", "/readyz").is_success
        return False


@contextmanager
def api_server() -> Iterator[ApiServer]:
    with tempfile.TemporaryDirectory() as root, closing(ApiServer(Path(root))) as server:
        server.start()
        yield server
