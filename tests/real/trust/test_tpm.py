"""The attestor against real agents and TPM emulators."""

import asyncio
import contextlib
import hashlib
import os
import random
import subprocess

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from msgspec.structs import replace

from gridagent.wire.attestation import Activated, Quote, QuoteRequest
from gridctl.control.fleet.state import FleetState
from gridctl.home import Home
from gridctl.trust.tpm.structures import AttestationKey, NotAttested
from gridctl.trust.tpm.verifier import verify
from support.fleets.agents import fleet
from support.marks import first_in_ci, in_full
from support.services.swtpm import INDEXES, Maker, Tpms, measured


@pytest.fixture
def tpms():
    with Tpms() as made:
        yield made


class Site:
    """A controller's attestor, called one step at a time."""

    def __init__(self, home: Home, run) -> None:
        self.home, self.run = home, run

    async def open(self) -> None:
        self.fleet = FleetState(self.home, read_only=False, on_policy=id, on_lease_lost=print)
        self.fleet.refresh()
        await self.fleet.poll.poll_now(set(self.fleet.files.urls))

    async def close(self) -> None:
        for part in (self.fleet.attestor, self.fleet.poll, self.fleet.agents):
            await part.close()
        self.fleet.state.close()

    def attest(self, node: str = "n1", **more):
        return self.run(self.fleet.attestor.attest(node, **more))

    def shown(self, node: str = "n1") -> str:
        return self.fleet.nodes[node].status.attestation

    def set_policy(self, text: str) -> None:
        self.home.policy_file.write_text(text)
        os.utime(self.home.policy_file, ns=(0, random.randrange(10**18)))
        self.fleet.refresh()
        assert not self.fleet.files.config_error

    def quote(self, node: str, request: QuoteRequest) -> Quote:
        return self.run(self.fleet.agents.tpm(self.fleet.files.urls[node], "quote", request, Quote))


@contextlib.contextmanager
def site_of(tpms: Tpms, *configs: str):
    with fleet() as world, asyncio.Runner() as runner:
        agents = [
            world.agent(f"n{at}", f"sources = []\n{text}").start() for at, text in enumerate(configs, 1)
        ]
        site = Site(Home.at(world.root), runner.run)
        nodes = "".join(f'[[node]]\nname = "{agent.name}"\nurl = "{agent.url}"\n' for agent in agents)
        site.home.fleet_file.write_text(f'[fleet]\nname = "testfleet"\n{nodes}')
        site.home.policy_file.write_text(tpms.policy("require"))
        site.run(site.open())
        try:
            yield site
        finally:
            site.run(site.close())


def test_a_verdict_follows_the_boot_the_policy_and_the_ca(tpms: Tpms) -> None:
    tpm, policy = tpms.start("n1"), tpms.policy("require")
    with site_of(tpms, f'{tpm.config}driver = "550.90.07"\nsysroot = "{tpms.root}"') as site:
        node = site.fleet.nodes["n1"]

        def shown_after(**said: str) -> str:
            status = replace(site.fleet.nodes["n1"].status, **said)
            site.fleet.poll.streamed("n1", node.url, status, 0.0)
            return site.shown()

        assert shown_after(attestation="attested") == "not_attested"
        first = site.attest(bound=b"key")
        assert (first.cause, site.shown()) == ("", "attested"), first.text
        assert first.bound_sha256 == hashlib.sha256(b"key").hexdigest()
        assert shown_after(boot_id="another") == "not_attested"
        assert shown_after(boot_id=node.status.boot_id) == "attested"
        assert site.attest(since=first).attested

        tpm.extend(7)
        assert (site.attest().changed_pcrs, site.shown()) == ([7], "not_attested")
        assert "PCR 7 (Secure Boot state)" in site.fleet.nodes["n1"].attestation_problem
        tpm.reboot()
        assert site.attest(since=first).cause == "rebooted"
        assert site.attest().attested

        bare, firmware = tpms.policy("require", reference=False), measured("firmware")
        other = "[[attestation.reference]]\nname = 'other'\n"
        for text, cause in (
            (policy + "min_versions.driver = '550.127'", "version"),
            (policy + "[attestation.min_versions]\nbios = '1.0'", "version"),
            (policy + "min_versions = {driver = '550.54.15', tpm = '1.0'}", ""),
            (f"{bare}{other}nodes = 'n[2-9]'\npcrs.0 = '{firmware}'", "no-reference"),
            (f"{bare}{other}pcrs.14 = '{'0' * 64}'", "unmeasured"),
            # Half of one reference and half of another is no good boot.
            (f"{policy}pcrs.9 = '{firmware}'\n{other}pcrs = {{7 = '{firmware}', 9 = '{'0' * 64}'}}", "pcr"),
            (f"{policy}pcrs.9 = '{firmware}'\n{other}pcrs.0 = '0x{firmware.upper()}'", ""),
        ):
            site.set_policy(text)
            assert site.shown() == "not_attested"
            assert site.attest().cause == cause, text

        site.set_policy(tpms.policy("require", timeout_s=0.2))
        tpm.hang()
        assert site.attest().cause == "timeout"
        tpm.resume()
        site.set_policy(policy)
        assert site.attest().attested

        site.run(site.close())
        site.run(site.open())
        assert (site.shown(), list(site.fleet.state.attestations.bindings)) == ("not_attested", ["n1"])
        assert site.attest().attested
        tpms.ca_file.write_text(Maker("Maker Root").pem)
        site.fleet.refresh()
        assert (site.shown(), site.attest().cause) == ("not_attested", "unknown-ek")
        tpms.ca_file.unlink()
        assert site.attest().cause == "no-ca"


def test_only_a_fresh_unaltered_quote_of_the_own_tpm_passes(tpms: Tpms) -> None:
    with site_of(tpms, tpms.start("n1").config, tpms.start("n2", kind="rsa").config) as site:
        assert [site.attest(node).text for node in ("n1", "n2")] == ["its boot matches 'good'"] * 2
        request = QuoteRequest(timeout_s=60, nonce=b"n" * 32, pcrs=[0, 4, 7], bound=b"key")
        good, bindings = site.quote("n1", request), site.fleet.state.attestations.bindings

        def judged(quote: Quote, **asked):
            return verify("n1", replace(request, **asked), quote, bindings, site.fleet.policy.attestation)

        assert judged(good).attested
        assert judged(good, nonce=b"m" * 32).cause == judged(good, bound=b"other").cause == "replayed"
        assert not judged(replace(good, claims=replace(good.claims, versions={"driver": ["999"]}))).attested
        assert "another node, n2" in judged(site.quote("n2", request)).text
        tpms.by_name["n1"].extend(16, "secure boot")  # the right values in the wrong PCRs
        moved = site.quote("n1", replace(request, pcrs=[0, 4, 16]))
        assert (moved.values, judged(moved).cause) == (good.values, "malformed")
    chance = random.Random(1)
    for field in ("attest", "signature", "values"):
        whole = getattr(good, field)
        for at, byte in enumerate(whole):
            flipped = whole[:at] + bytes([byte ^ 1 << chance.randrange(8)]) + whole[at + 1 :]
            for damaged in (flipped, whole[:at], whole + bytes(at + 1)):
                assert not judged(replace(good, **{field: damaged})).attested
    key = bindings["n1"].attestation_key
    for bit in (1, 4, 5, 16, 17, 18):
        with pytest.raises(NotAttested, match="restricted signing key"):
            AttestationKey(key[:6] + (int.from_bytes(key[6:10]) ^ 1 << bit).to_bytes(4) + key[10:])


def test_a_tpm_is_bound_only_with_proof_and_to_one_node(tpms: Tpms, monkeypatch) -> None:
    good, copy = tpms.start("good"), tpms.blank("copy")
    with site_of(tpms, good.config, good.config, copy.config) as site:
        assert "no endorsement certificate" in site.attest("n3").text
        copy.store(INDEXES["ecc"], tpms.maker.issue(good.endorsement_key("ecc")))
        assert site.attest("n3").cause == "unbound"
        ask = site.fleet.agents.tpm

        async def guessing(url, what, *more):
            return Activated(secret=bytes(32)) if what == "activate" else await ask(url, what, *more)

        with monkeypatch.context() as patch:
            patch.setattr(site.fleet.agents, "tpm", guessing)
            assert "wrong secret" in site.attest("n3").text
        assert site.attest("n1").attested
        assert "bound to another node, n1" in site.attest("n2").text
        assert list(site.fleet.state.attestations.bindings) == ["n1"]


@pytest.mark.parametrize("kind", in_full("ecc384", "rsa3072"))
def test_a_larger_key_is_used_if_only_its_ca_is_known(tpms: Tpms, kind: str) -> None:
    tpm = tpms.start("n1", trusted=False)
    with site_of(tpms, tpm.config) as site:
        assert site.attest().cause == "unknown-ek"
        tpm.store(INDEXES[kind], tpms.maker.issue(tpm.endorsement_key(kind)))
        assert site.attest().text == "its boot matches 'good'"


@pytest.mark.parametrize(
    ("index", "algorithm", "rest"),
    first_in_ci((0x1C00012, "0001", "0800 00000000 0000"), (0x1C00014, "0023", "0003 0010 0000 0000")),
    ids=["H-1", "H-2"],
)
def test_a_high_range_key_is_derived_as_its_maker_did(tpms: Tpms, index, algorithm, rest) -> None:
    """The maker sends the profile's template byte by byte, so that no default of tpm2-tools enters."""
    policy = "0020 ca3d0a99a2b93906f7a3342414efcfb3a385d44cd1fd459089d19b5071c0b7a0"
    template = bytes.fromhex(f"{algorithm} 000b 000300f2 {policy} 0006 0080 0043 0010 {rest}")
    create_primary = bytes.fromhex("00000131 4000000b 00000009 40000009 0000 00 0000 0004 0000 0000")
    body = create_primary + len(template).to_bytes(2) + template + bytes(6)
    tpm = tpms.blank("n1")
    (tpm.folder / "command").write_bytes(b"\x80\x02" + (6 + len(body)).to_bytes(4) + body)
    handle = tpm.tool("send command")[10:14].hex()
    tpm.tool(f"readpublic -c 0x{handle} -f pem -o ek.pem")
    tpm.tool("flushcontext -t")
    tpm.store(index, tpms.maker.issue(load_pem_public_key((tpm.folder / "ek.pem").read_bytes())))
    with site_of(tpms, tpm.config) as site:
        assert site.attest().text == "its boot matches 'good'"


@pytest.mark.parametrize("options", in_full("", "--ecc"))
def test_certificates_and_stored_keys_from_swtpms_own_ca(tpms: Tpms, options: str) -> None:
    root = tpms.root
    (root / "n1").mkdir()
    (root / "ca.conf").write_text(
        f"statedir = {root}\nsigningkey = {root}/key\nissuercert = {root}/issuer\ncertserial = {root}/next\n"
    )
    (root / "setup.conf").write_text(
        f"create_certs_tool = swtpm_localca\ncreate_certs_tool_config = {root}/ca.conf\n"
        "create_certs_tool_options = /etc/swtpm-localca.options\n"
    )
    command = f"swtpm_setup --tpm2 --tpmstate {root}/n1 --config {root}/setup.conf --create-ek-cert {options}"
    subprocess.run(command.split(), check=True)
    tpms.ca_file.write_text((root / "issuer").read_text())
    with site_of(tpms, tpms.blank("n1").config) as site:
        assert site.attest().text == "its boot matches 'good'"
