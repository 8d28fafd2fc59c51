"""People who use a controller from homes of their own."""

from pathlib import Path

from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.client.membership import add_context
from gridctl.common import contexts
from gridctl.home import Home
from gridctl.trust import Authority


def laptop(controller_home: Home, folder: Path, name: str, role: str, tenant: str = "") -> Home:
    """Invite a person to a running controller. With GRIDCTL_HOME=`folder`, commands go to it."""
    client = Client(controller_home)
    url = client.health()["url"] or client.request(routes.LISTEN, "127.0.0.1:0")
    token = Authority(controller_home.trust).invite(name, role, url, tenant).encode()
    home = add_context(Home.at(folder), "work", token)
    contexts.choose(folder, "work")
    return home
