"""Admit the nodes that bring a token for a list of nodes, or a pod's token, and add them to fleet.toml."""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial

from gridctl.config.files import FleetNode, load_fleet
from gridctl.control.fleet.files import HomeFiles
from gridctl.control.fleet.role import Role
from gridctl.control.fleet.trust import admissions
from gridctl.errors import GridctlError
from gridctl.home import Home
from gridctl.ports.kubernetes import enrolment
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.trust import Authority, TokenRefused, list_tokens, one_url
from gridctl.trust.applicants import NODE, Admitted, Applicant, listen_address
from gridctl.trust.authority import check_name, split_address

PUBLISH_CHECK_S = 1.0
#: Also when nothing has changed: somebody may have emptied the ConfigMap.
PUBLISH_AGAIN_S = 30.0

log = logging.getLogger("gridctl.control")


async def review(files: HomeFiles, kubernetes: Cluster, applicant: Applicant) -> Callable[[], Admitted]:
    """Return the blocking step that admits a node. Both raise `TrustError`, or another error if undecided."""
    if applicant.kind == "list":
        return partial(admit_listed, files.home, applicant)
    kube = kubernetes.client if files.config.kubernetes else None
    if kube is None or not kube.access.agent_account:
        raise TokenRefused("pods may not enrol here: set agent_account under [kubernetes] in fleet.toml")
    try:
        pod = await enrolment.agent_pod(kube, applicant.secret)
    except enrolment.NotAnAgent as error:
        raise TokenRefused(str(error)) from None
    check_name("node", pod.node)
    try:
        list_tokens.match(applicant.names, [pod.node])
    except TokenRefused:
        raise TokenRefused(f"pod {pod.name} runs on {pod.node}, and may enrol no other node") from None
    listen = listen_address(f":{applicant.port}", applicant.address, pod.addresses[0])
    if (host := split_address(listen)[0]) not in pod.addresses:
        raise TokenRefused(f"pod {pod.name} has the address {' and '.join(pod.addresses)}, not {host}")
    entry = FleetNode(name=pod.node, url=f"https://{listen}")
    # A cloud gives the address of a deleted node to a new one.
    listed = (await asyncio.to_thread(load_fleet, files.home)).node
    others = [node.name for node in listed if node.url == entry.url and node.name != pod.node]
    gone = [name for name in others if host not in await enrolment.node_addresses(kube, name)]
    return partial(_admit_pod, files.home, applicant, entry, f"pod {pod.name}", gone)


def _admit_pod(home: Home, applicant: Applicant, entry: FleetNode, proof: str, gone: list[str]) -> Admitted:
    authority, listen = Authority(home.trust), entry.url.removeprefix("https://")
    with authority.locked():
        if authority.standing(entry.name) == "revoked" and not authority.awaits(entry.name):
            raise TokenRefused(f"{entry.name} is revoked: readmit it with `gridctl enroll {entry.name}`")
        text = admissions.fleet_with(home, entry, gone)
        chain = authority.issue_locked(applicant.key, entry.name, split_address(listen)[0])
        admissions.write_fleet(home, text)
    return Admitted(chain, listen, proof + "".join(f", in place of {name}" for name in gone))


def admit_listed(home: Home, applicant: Applicant) -> Admitted:
    """Spend one name of a token for a list of nodes. A refusal spends nothing."""
    authority = Authority(home.trust)
    with authority.locked():
        token = list_tokens.find(home.trust / "tokens", applicant.secret, time.time())
        name = token.admits(applicant.names, applicant.key_digest)
        if (standing := authority.standing(name)) == "revoked" and name not in token.unused:
            raise TokenRefused(f"{name} is revoked: create a new token with `gridctl enroll`")
        url = next((node.url for node in load_fleet(home).node if node.name == name), "")
        listed = url.partition("://")[2].rstrip("/")
        # Whoever has the token must not be able to redirect a node that is in service.
        fixed = (token.terms.address.replace(NODE, name), listed if standing == "valid" else "")
        wished = (f":{applicant.port}", applicant.address)
        listen = listen_address(*fixed, *wished, listed, applicant.source)
        if (asked := listen_address(*wished, listen)) != listen:
            raise TokenRefused(
                f"{name} is enrolled for {listen}, not {asked}: correct --address, or listen in agent.toml;"
                " to move the node, revoke it and create a new token"
            )
        entry = FleetNode(name=name, url=f"https://{listen}", rack=token.terms.racks[name])
        text = admissions.fleet_with(home, entry)
        chain = authority.issue_locked(applicant.key, name, split_address(listen)[0])
        token.spend([name], applicant.key_digest)
        admissions.write_fleet(home, text)
    return Admitted(chain, listen, token.name)


async def keep_published(
    files: HomeFiles, kubernetes: Cluster, role: Role, own_url: Callable[[], str]
) -> None:
    """Tell the agents' pods, for as long as this controller leads, whom to trust and where to join."""
    published, due_s, problem = ("", ""), 0.0, ""
    while True:
        kube = kubernetes.client if files.config.kubernetes else None
        if kube and kube.access.agent_account and (url := own_url()) and role.name != "standby":
            urls = one_url([url, *sorted(set(role.urls) - {url})])
            if (kube.access.agent_account, urls) != published or time.monotonic() > due_s:
                try:
                    await enrolment.publish(kube, (files.home.trust / "ca.crt").read_text(), urls)
                except (GridctlError, OSError) as error:
                    if problem != (problem := str(error)):
                        log.warning("agents' pods cannot find this controller: %s", problem)
                else:
                    published, problem = (kube.access.agent_account, urls), ""
                    due_s = time.monotonic() + PUBLISH_AGAIN_S
        await asyncio.sleep(PUBLISH_CHECK_S)
