"""List the controllers. It is hosted because only their hosts have the database's URL."""

from contextlib import closing

from gridctl.config.ha_settings import require_settings
from gridctl.control.hosted.calls import hosted
from gridctl.ha.member import Member
from gridctl.home import Home


@hosted
def members(home: Home) -> list[Member]:
    """Return the controllers as the database sees them. Raises `Refused`."""
    require_settings(home)
    from gridctl.ha.cluster import Cluster

    with closing(Cluster.of(home)) as cluster:
        return cluster.members()
