"""What agent and controller both need to open a bucket."""

import os


def allows_http(url: str) -> bool:
    """Return what the environment says of a bucket, since obstore's `client_options` would override that."""
    variable = "AZURE_ALLOW_HTTP" if url.startswith(("az", "abfs")) else "AWS_ALLOW_HTTP"
    return os.environ.get(variable, "").lower() in ("1", "true")
