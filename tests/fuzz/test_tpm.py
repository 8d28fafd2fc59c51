"""What a node presents as its TPM's: keys, quotes, signatures and certificates."""

import warnings
from contextlib import suppress

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from hypothesis import strategies as st

from gridagent.node.tpm.endorsement import split_certificates
from gridctl.trust.tpm.certificate import load
from gridctl.trust.tpm.endorsement import certified_key
from gridctl.trust.tpm.structures import AttestationKey, NotAttested, parse_quote, signer_name
from gridctl.trust.tpm.verifier import at_least
from support.fuzzing import fuzz, mutations
from support.services.swtpm import Maker


def sized(content):
    return len(content).to_bytes(2) + content


# TPM2B_PUBLIC, TPMS_ATTEST and TPMT_SIGNATURE, as in Part 2 of the specification.
KEY = ec.derive_private_key(7, ec.SECP256R1())
POINT = KEY.public_key().public_numbers()
PUBLIC = sized(
    bytes.fromhex("0023 000b 00050072 0000 0010 0018 000b 0003 0010")
    + sized(POINT.x.to_bytes(32))
    + sized(POINT.y.to_bytes(32))
)
QUOTE = (
    bytes.fromhex("ff544347 8018")
    + sized(signer_name(PUBLIC))
    + sized(b"n" * 32)
    + bytes.fromhex("00000000000012c4 00000002 00000000 01 2019102300163636 00000001 000b 03 950000")
    + sized(b"d" * 32)
)
SIGNATURE = bytes.fromhex("0018 000b") + b"".join(
    sized(half.to_bytes(32))
    for half in utils.decode_dss_signature(KEY.sign(QUOTE, ec.ECDSA(hashes.SHA256())))
)
ROOT = Maker("Root")
ISSUER = Maker("Issuer", ROOT)
LEAF = ISSUER.issue(KEY.public_key())
VERSIONS = ("6.8.0-45-generic", "550.90.07", "V2.4b", "U46 v3.2", "113-M3000100-102", "96.00.9f.00.01")


def issued(leaf, intermediate):
    begin_unix_s = load(LEAF).fields.not_valid_before_utc.timestamp()
    with warnings.catch_warnings(action="ignore"):  # cryptography's, about odd names
        return certified_key(leaf, [intermediate], [load(ROOT.der)], begin_unix_s + 86400)


def test_the_samples_are_valid():
    assert AttestationKey(PUBLIC).has_signed(QUOTE, SIGNATURE)
    assert parse_quote(QUOTE).pcrs == [0, 2, 4, 7]
    assert issued(LEAF, ISSUER.der) == KEY.public_key()


@fuzz(mutations([PUBLIC]))
def test_a_key_is_refused_or_has_its_own_name(public):
    with suppress(NotAttested):
        assert (AttestationKey(public).name == AttestationKey(PUBLIC).name) == (public == PUBLIC)


@fuzz(mutations([QUOTE]), st.just(SIGNATURE) | mutations([SIGNATURE]))
def test_no_altered_quote_counts_as_signed(quote, signature):
    with suppress(NotAttested):
        parse_quote(quote)
    with suppress(NotAttested):
        assert quote == QUOTE or not AttestationKey(PUBLIC).has_signed(quote, signature)


def overwritten(der):
    """The same length, with a few bytes changed: most other edits fail at the outermost length."""
    edits = st.dictionaries(st.integers(0, len(der) - 1), st.integers(0, 255), max_size=2)
    return edits.map(lambda new: bytes(new.get(at, byte) for at, byte in enumerate(der)))


@fuzz(
    st.tuples(mutations([LEAF]) | overwritten(LEAF), st.just(ISSUER.der))
    | st.tuples(st.just(LEAF), mutations([ISSUER.der]) | overwritten(ISSUER.der))
)
def test_no_altered_chain_certifies_another_key(chain):
    assert all(found in b"".join(chain) for found in split_certificates(b"".join(chain)))
    with suppress(NotAttested):
        assert issued(*chain) == KEY.public_key()


@fuzz(mutations(VERSIONS), st.sampled_from(VERSIONS), st.booleans())
def test_any_reported_version_is_compared_or_incomparable(version, minimum, vbios):
    assert at_least(version, minimum, vbios=vbios) in (True, False, None)
