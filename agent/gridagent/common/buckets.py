"""Open a bucket with the settings and credentials that its cloud's own tools would use."""

import functools
import os
import re
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

#: A profile's credentials are looked up again this often, since its files may have been renewed.
_RENEW = timedelta(seconds=5)
#: Variable -> the file that stands for it.
_AWS_FILES = {"AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials", "AWS_CONFIG_FILE": "~/.aws/config"}
_ANSWER = re.compile(r"<Code>([^<]{1,80})</Code>\s*<Message>([^<]{0,200})")


def open_bucket(url: str, client_options: dict[str, Any] | None = None, **options: Any) -> Any:
    """Return obstore's store at a URL. Raises `ImportError` without obstore, and obstore's errors."""
    from obstore.store import from_url

    # Given options take the place of the environment's.
    client: Any = {"allow_http": _allows_http(url), **(client_options or {})}
    if url.startswith("s3") and (profile := _aws_profile()):
        options |= {"credential_provider": profile, **profile.settings()}
    is_named = "AZURE_STORAGE_ACCOUNT_NAME" in os.environ or "@" in url
    if (
        url.startswith(("az", "abfs"))
        and not is_named
        and (account := os.environ.get("AZURE_STORAGE_ACCOUNT"))
    ):
        options["account_name"] = account
    return from_url(url, client_options=client, **options)


def delete_all(store: Any, paths: Sequence[str]) -> None:
    """Delete objects. Unlike S3, GCS and Azure raise for one that is missing, and skip the rest."""
    try:
        store.delete(list(paths))
    except FileNotFoundError:
        for path in paths if len(paths) > 1 else ():
            delete_all(store, [path])


def answer_in(error: BaseException) -> str:
    """Return the code and the message with which a store has refused a request; "" if it has not."""
    found = _ANSWER.search(str(error))
    return f"{found[1]}: {' '.join(found[2].split()).rstrip('.')}" if found else ""


def _allows_http(url: str) -> bool:
    """Somebody who has written an endpoint with http:// means it."""
    if url.startswith(("az", "abfs")):
        switch = "AZURE_ALLOW_HTTP"
        endpoints = ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT")
    else:
        switch = "AWS_ALLOW_HTTP"
        endpoints = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT")
    if switch in os.environ:
        return os.environ[switch].lower() in ("1", "true")
    return any(os.environ.get(name, "").startswith("http://") for name in endpoints)


def _aws_profile() -> "_Profile | None":
    """obstore itself reads keys from variables and asks for a machine's role, but reads no `~/.aws`."""
    if os.environ.get("AWS_ACCESS_KEY_ID") or not any(_aws_files()):
        return None
    try:
        return _profile_in(*(os.environ.get(name) for name in ("AWS_PROFILE", "HOME", *_AWS_FILES)))
    except ImportError:
        if os.environ.get("AWS_PROFILE"):
            raise OSError("AWS_PROFILE needs boto3: run `pip install boto3`") from None
    return None


@functools.cache
def _profile_in(*_settings: str | None) -> "_Profile":
    """A bucket is opened for each checkpoint, and a new session may have to log in."""
    return _Profile()


def _aws_files() -> list[tuple[int, int] | None]:
    """Return what changes when one of the files does."""
    paths = (os.path.expanduser(os.environ.get(name, usual)) for name, usual in _AWS_FILES.items())
    found = (os.stat(path) if os.path.isfile(path) else None for path in paths)
    return [one and (one.st_mtime_ns, one.st_ino) for one in found]


class _Profile:
    """obstore's provider for boto3, which renews SSO and roles. This one also follows a rewritten file."""

    refresh_threshold = timedelta()

    def __init__(self) -> None:
        self._read()

    def settings(self) -> dict[str, str]:
        """Return those of the profile that no variable overrides."""
        has_region = "AWS_REGION" in os.environ or "AWS_DEFAULT_REGION" in os.environ
        region = self._session.region_name
        return {"region": region} if region and not has_region else {}

    def __call__(self) -> Any:
        if _aws_files() != self._files:
            self._read()
        return self._provider()

    def _read(self) -> None:
        import boto3  # type: ignore[import-untyped]
        from obstore.auth.boto3 import Boto3CredentialProvider

        files = _aws_files()
        self._session = boto3.Session()
        self._provider = Boto3CredentialProvider(self._session, ttl=_RENEW)
        self._files = files
