"""Certificate chains, versions, baselines and the policy of attestation."""

import random
import re
import time
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from gridagent.node.tpm.device import versions
from gridagent.node.tpm.endorsement import split_certificates
from gridctl.config.files import load_policy
from gridctl.control.config_check import config_warnings
from gridctl.errors import ConfigError
from gridctl.home import Home
from gridctl.model.security.attestation import CAUSES, Attestation, AttestationPolicy, MinVersions, Reference
from gridctl.trust.tpm.certificate import _encode, _split, load
from gridctl.trust.tpm.endorsement import certified_key, load_authorities
from gridctl.trust.tpm.structures import NotAttested
from gridctl.trust.tpm.verifier import at_least, baseline, outdated
from support.services.swtpm import ENDORSEMENT, IS_CA, MAKER_NAME, Maker, measured

ROOT = Maker("Root")
KEY = Maker("any").key.public_key()
GUIDE = (Path(__file__).parents[3] / "docs/security/keys-and-attestation.md").read_text()
ONLY_SIGNS = x509.KeyUsage(True, *[False] * 8)


def passes(leaf: bytes, *intermediates: bytes, anchor: Maker = ROOT) -> bool:
    try:
        return certified_key(leaf, list(intermediates), [load(anchor.der)], time.time()) == KEY
    except NotAttested:
        return False


def test_chains_as_makers_issue_them_pass() -> None:
    policies = x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier("2.5.29.32.0"), None)])
    upper = Maker("Upper", ROOT, (*IS_CA, policies, ENDORSEMENT[-1]))
    lower = Maker("Lower", upper)
    assert passes(lower.issue(KEY), upper.der, b"junk", lower.der)
    assert passes(lower.issue(KEY), anchor=lower)
    assert passes(ROOT.issue(KEY, (MAKER_NAME, policies)))


def test_a_loose_encoding_passes_only_if_it_was_signed_that_way() -> None:
    maker = Maker("Root+O=Chips")
    strict = maker.issue(KEY)
    first, second = (part.whole for part in _split(maker.name.public_bytes()[4:]))
    for tidy, loose in ((first + second, second + first), (b"\x13\x01\x01\xff", b"\x13\x01\x01\x00")):
        altered = strict.replace(tidy, loose)
        assert not passes(altered, anchor=maker)
        signed, algorithm, _ = (part.whole for part in _split(altered[4:]))
        signature = _encode(0x03, b"\0" + maker.key.sign(signed, ec.ECDSA(hashes.SHA256())))
        assert passes(_encode(0x30, signed + algorithm + signature), anchor=maker)


def test_other_chains_and_purposes_do_not() -> None:
    last = Maker("Last", ROOT, [x509.BasicConstraints(True, 0)])
    for issuer in (
        Maker("Root"),
        Maker("Too deep", last),
        Maker("No CA", ROOT, ENDORSEMENT),
        Maker("Unmarked", ROOT, [MAKER_NAME]),
        Maker("Web", ROOT, (*IS_CA, x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]))),
        Maker("Confined", ROOT, (*IS_CA, x509.NameConstraints([x509.DNSName("example.org")], None))),
        Maker("Signer", ROOT, (*IS_CA, ONLY_SIGNS)),
    ):
        assert not passes(issuer.issue(KEY), issuer.der, last.der), issuer.name
    assert not passes(last.issue(KEY))
    assert not passes(last.issue(KEY), ROOT.issue(last.key.public_key(), IS_CA, last.name, until_year=2020))
    assert not passes(ROOT.issue(KEY, until_year=2020))
    web = x509.ExtendedKeyUsage([x509.OID_CLIENT_AUTH])
    for extensions in ((), (MAKER_NAME, web), (MAKER_NAME, ONLY_SIGNS), (MAKER_NAME, *IS_CA)):
        assert not passes(ROOT.issue(KEY, extensions))


@pytest.mark.filterwarnings("ignore")
def test_no_altered_certificate_passes() -> None:
    leaf, chance = ROOT.issue(KEY), random.Random(1)
    signed = x509.load_der_x509_certificate(leaf).tbs_certificate_bytes
    for at in range(4 + len(signed)):
        assert not passes(leaf[:at] + bytes([leaf[at] ^ chance.randrange(1, 256)]) + leaf[at + 1 :])


def test_certificates_are_found_in_padded_memory() -> None:
    chance = random.Random(2)
    for _ in range(50):
        wanted = [ROOT.issue(KEY) for _ in range(chance.randrange(4))]
        stored = b"".join(one + chance.choice((b"\0", b"\xff")) * chance.randrange(9) for one in wanted)
        header = chance.choice((b"", bytes.fromhex("10010003001002")))
        assert split_certificates(header + stored + ROOT.der[: chance.randrange(99)]) == wanted


def test_cas_load_from_text_files_and_folders(tmp_path: Path) -> None:
    (tmp_path / "a.CRT").write_bytes(ROOT.der)
    (tmp_path / "README").write_text("words")
    (tmp_path / "windows").write_text(f"# root\n{ROOT.pem}", encoding="utf-8-sig", newline="\r\n")
    for source in (ROOT.pem, ROOT.pem.replace("\n", "\n   "), "a.CRT", "windows", str(tmp_path)):
        assert load_authorities(source, tmp_path) == [load(ROOT.der)]
    with pytest.raises(NotAttested, match="README is not certificates"):
        load_authorities("README", tmp_path)


def test_versions_order_as_numbers() -> None:
    chance = random.Random(3)
    for _ in range(500):
        one, other = ([chance.choice((0, 7, 10, 90, 127, 160)) for _ in range(3)] for _ in range(2))
        assert at_least("{}.{}.{:02}".format(*one), "{}.{}.{}".format(*other)) == (one >= other)
        assert at_least(bytes(one).hex(".").upper(), bytes(other).hex("."), vbios=True) == (one >= other)


@pytest.mark.parametrize(
    ("version", "minimum", "expected"),
    [
        ("6.8.0-45-generic", "6.8", True),
        ("6.8.0-rc1", "6.8", False),
        ("550.90.07", "550", True),
        ("2.4", "2.4a", False),
        ("V2.4b", "2.4a", True),
        ("F9", "F20", False),
        ("1402", "2.4", None),
        ("SE5C620.86B.01", "2.4", None),
        ("U46 v1.2", "U32 v3.0", None),
        ("U46 v3.2", "U46 v3.0", True),
        ("113-M3010100-001", "113-M3000100-102", None),
        ("113-M3000100-103", "113-M3000100-102", True),
        ("Default string", "1", None),
    ],
)
def test_versions_of_firmware(version: str, minimum: str, expected: bool | None) -> None:
    assert at_least(version, minimum) is expected


def test_every_gpu_must_be_patched(tmp_path: Path) -> None:
    for at, version in enumerate(("96.00.9f.00.01", "96.00.74.00.0d", "??.??.??.??.??")):
        (gpu := tmp_path / f"proc/driver/nvidia/gpus/0000:0{at}:00.0").mkdir(parents=True)
        (gpu / "information").write_text(f"Model: \t\t H100\nVideo BIOS: \t {version}\nBus Type: \t PCIe\n")
        assert len([*outdated(versions(tmp_path, ""), MinVersions(vbios="96.00.89.00.01"))]) == at


def test_a_baseline_groups_nodes_and_accepts_a_change_only_by_name(tmp_path: Path) -> None:
    old = Reference(name="baseline-1", pcrs={0: measured("old")}, min_versions=MinVersions(bios='2"4'))
    policy = AttestationPolicy(reference=[old])
    values = {"n1": measured("a"), "n2": measured("a"), "n3": measured("b"), "n4": "0" * 63 + "3"}
    verdicts = [
        Attestation(node=node, cause="no-reference", pcrs={0: value}) for node, value in values.items()
    ]
    verdicts += [
        Attestation(node="n5", cause="pcr", pcrs={0: measured("a")}, changed_pcrs=[0], reference=old.name)
    ]
    found = baseline(verdicts, policy, named=False)
    assert [(r.name, r.nodes) for r in found.references] == [("baseline-2", "n[1-2]"), ("baseline-3", "n3")]
    assert [verdict.cause for verdict in found.failed] == ["unmeasured", "pcr"]
    assert "n3 booted unlike n[1-2]: PCR 0" in found.notes()
    references, home = baseline(verdicts, policy, named=True).references, Home.at(tmp_path)
    assert (references[-1].nodes, references[-1].min_versions) == ("n5", old.min_versions)
    home.policy_file.write_text("".join(reference.as_toml() for reference in references))
    assert load_policy(home).attestation.reference == references


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('mode = "required"', "did you mean 'require'"),
        ("pcrs = [0, 16]", "not 16"),
        ('min_versions.driver = ">= 550"', "one version"),
        ("min_versions.driver = 550.90", "in quotes"),
        ('reference = [{name = "a", pcrs = {}}]', "at least one PCR"),
        ('reference = [{name = "a", pcrs = {7 = "abc"}}]', "PCR 7 must be 64"),
    ],
)
def test_mistakes_in_the_policy_are_named(tmp_path: Path, text: str, problem: str) -> None:
    (tmp_path / "policy.toml").write_text(f"[attestation]\n{text}\n")
    with pytest.raises(ConfigError, match=f"line 2.*{problem}"):
        load_policy(Home.at(tmp_path))


def test_the_guide_has_every_cause_and_a_policy_that_only_lacks_its_ca(tmp_path: Path) -> None:
    assert set(re.findall(r"^\| `([a-z-]+)`", GUIDE.partition("| Cause")[2], re.MULTILINE)) == set(CAUSES)
    home = Home.at(tmp_path)
    home.policy_file.write_text(GUIDE.partition('title="policy.toml"')[2].partition("```")[0])
    assert "endorsement.pem cannot be read" in config_warnings(home)[0]
    home.trust.mkdir()
    (home.trust / "endorsement.pem").write_text(ROOT.pem)
    assert not config_warnings(home)
