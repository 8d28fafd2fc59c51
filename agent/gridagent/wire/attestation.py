"""What a controller asks of a node's TPM. TPM structures travel as the TPM marshals them."""

import hashlib
from typing import Annotated

import msgspec
from msgspec import Meta

from gridagent.wire.message import Message

_Blob = Annotated[bytes, Meta(max_length=16_384)]
_Text = Annotated[str, Meta(max_length=256)]
#: A public X25519 key.
TransferKey = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class TpmRequest(Message):
    """POST /v1/tpm/identity"""

    timeout_s: Annotated[float, Meta(gt=0, le=600)]


class TpmIdentity(Message):
    """The keys of a TPM, unproven."""

    attestation_key: _Blob  #: TPM2B_PUBLIC
    #: NV index -> certificate of an endorsement key, in DER
    certificates: Annotated[dict[int, _Blob], Meta(max_length=16)]
    intermediates: Annotated[list[_Blob], Meta(max_length=16)] = []  #: CAs that the maker stored beside them


class Credential(TpmRequest, kw_only=True):
    """POST /v1/tpm/activate: a secret that a TPM reveals only if it holds both keys."""

    index: int  #: of the endorsement key's certificate
    blob: _Blob  #: TPM2B_ID_OBJECT, then TPM2B_ENCRYPTED_SECRET


class Activated(Message):
    """The secret of a `Credential`."""

    secret: _Blob


class QuoteRequest(TpmRequest, kw_only=True):
    """POST /v1/tpm/quote"""

    nonce: Annotated[bytes, Meta(min_length=16, max_length=64)]
    pcrs: Annotated[list[Annotated[int, Meta(ge=0, le=23)]], Meta(min_length=1, max_length=24)]
    bound: _Blob = b""  #: the public key of the transfer that the quote is for


class Claims(Message):
    """What the agent says with a quote. The TPM signs it, but has not measured it."""

    node: _Text
    boot_id: _Text
    #: Component -> its versions, of which GPUs may have several
    versions: Annotated[dict[_Text, Annotated[list[_Text], Meta(max_length=64)]], Meta(max_length=32)] = {}


class Quote(Message):
    """A TPM's signature over PCRs of the SHA-256 bank and `qualifying_data`."""

    attest: _Blob  #: TPMS_ATTEST
    signature: _Blob  #: TPMT_SIGNATURE
    values: _Blob  #: of the PCRs, in ascending order
    claims: Claims


def qualifying_data(request: QuoteRequest, claims: Claims) -> bytes:
    """Return the digest that ties a quote to one request, node and boot."""
    said = (claims.node, claims.boot_id, sorted(claims.versions.items()))
    parts = ("gridctl quote 1", request.nonce, request.bound, *said)
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()
