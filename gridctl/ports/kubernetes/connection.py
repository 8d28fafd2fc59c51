"""Open an authenticated connection to the API server that a kubeconfig or the pod's service account names."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from gridctl.errors import ConfigError
from gridctl.model.cluster.kubernetes import KubernetesAccess

if TYPE_CHECKING:
    import httpx2
    from lightkube import SingleConfig


def connect(access: KubernetesAccess, base: Path) -> "httpx2.AsyncClient":
    """Return lightkube's HTTP client, which renews tokens. Sends nothing. Raises `ConfigError`."""
    try:
        import httpx2
        import lightkube
        from lightkube.config import client_adapter
    except ImportError:
        raise ConfigError(
            "[kubernetes] in fleet.toml needs lightkube: install gridctl with its extra `kubernetes`"
        ) from None
    import yaml

    path = base / os.path.expanduser(access.kubeconfig)
    try:
        config = _from_file(path, access.context) if access.kubeconfig else _from_pod()
        # A proxy in a pod's environment is for the way out of the cluster.
        params = client_adapter.ConnectionParams(
            timeout=httpx2.Timeout(access.timeout_s), trust_env=bool(access.kubeconfig)
        )
        return client_adapter.AsyncClient(config, params)
    except (yaml.YAMLError, TypeError, AttributeError, RecursionError):  # YAML's text may quote a token
        problem = "it is not a kubeconfig"
    except KeyError as error:
        problem = f"{error} is missing"
    except (lightkube.ConfigError, OSError, ValueError, msgspec.MsgspecError, httpx2.InvalidURL) as error:
        problem = str(error)
    source = f"the kubeconfig {path}" if access.kubeconfig else "a pod's service account"
    raise ConfigError(f"cannot use {source}: {problem}; check kubeconfig under [kubernetes] in fleet.toml")


def kubeconfig_mtime_ns(access: KubernetesAccess, base: Path) -> int:
    """Return when the kubeconfig changed; 0 if there is none."""
    try:
        return (base / os.path.expanduser(access.kubeconfig)).stat().st_mtime_ns if access.kubeconfig else 0
    except (OSError, ValueError):
        return 0


def _from_pod() -> "SingleConfig":
    from lightkube import KubeConfig

    if "KUBERNETES_SERVICE_HOST" not in os.environ:
        raise ValueError("this is not a pod")
    config = KubeConfig.from_service_account().get()
    assert config is not None
    return config


def _from_file(path: Path, context: str) -> "SingleConfig":
    from lightkube import KubeConfig

    file = KubeConfig.from_file(path)
    if (name := context or file.current_context or "") not in file.contexts:
        wanted = f"context {name!a}" if name else "current context"
        raise ValueError(f"it has no {wanted} (it has: {', '.join(file.contexts) or 'none'})")
    config = file.get(name)
    if config is None or (user := config.user) is None:
        raise ValueError(f"context {name!a} has no user")
    if not config.cluster.server.startswith("https://"):  # lightkube's default is a port of this machine
        raise ValueError(f"context {name!a} has no https:// server")
    if user.token_file:
        user.token_file = str(config.abs_file(user.token_file))
    if user.exec and user.exec.apiVersion == "client.authentication.k8s.io/v1":
        user.exec.apiVersion += "beta1"  # lightkube rejects v1, whose reply is the same
    return config
