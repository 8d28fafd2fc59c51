"""Find a TPM's endorsement keys and certificates, where the TCG's EK Credential Profile puts them."""

import contextlib

from gridagent.errors import OpFailed
from gridagent.node.tpm.tools import Tools

#: NV index of a certificate -> the template of its key, as tpm2_createek names it.
TEMPLATES = {
    0x01C00002: "rsa",
    0x01C0000A: "ecc",
    0x01C00012: "rsa2048",
    0x01C00014: "ecc256",
    0x01C00016: "ecc384",
    0x01C00018: "ecc521",
    0x01C0001C: "rsa3072",
    0x01C0001E: "rsa4096",
}
#: Templates H-1 and H-2, as tpm2_createprimary names their keys. tpm2_createek lacks them before 5.8,
#: and then fills their field `unique`, which must be empty.
_HIGH_RANGE = {0x01C00012: "rsa2048:null:aes128cfb", 0x01C00014: "ecc_nist_p256:null:aes128cfb"}
_HIGH_ATTRIBUTES = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|adminwithpolicy|restricted|decrypt"
_POLICY_B_SHA256 = bytes.fromhex("ca3d0a99a2b93906f7a3342414efcfb3a385d44cd1fd459089d19b5071c0b7a0")
_CHAIN = range(0x01C00100, 0x01C00200)
_PERSISTENT = range(0x81010000, 0x81020000)
_USER_WITH_AUTH = 0x40
#: Magic number and version of tpm2-tools' credential files.
_CREDENTIAL_HEADER = bytes.fromhex("badcc0de00000001")


def split_certificates(stored: bytes) -> list[bytes]:
    """Return the DER certificates in NV memory, without the header and padding that some makers add."""
    if stored.startswith(b"\x10\x01\x00"):  # a TCG_PCCLIENT_STORED_CERT, as on chips upgraded from 1.2
        stored = stored[7:]
    found = []
    while stored.startswith(b"\x30\x82") and (size := 4 + int.from_bytes(stored[2:4], "big")) <= len(stored):
        found.append(stored[:size])
        stored = stored[size:].lstrip(b"\x00\xff")
    return found


async def certificates(tools: Tools) -> tuple[dict[int, bytes], list[bytes]]:
    """Return the keys' certificates by NV index, and the intermediate CAs."""
    own, chain = {}, b""
    for index in await tools.handles("nv-index"):
        with contextlib.suppress(OpFailed):  # defined, but never written
            if index in _CHAIN:
                chain += await _read(tools, index)  # a certificate may continue in the next index
            elif index in TEMPLATES and (found := split_certificates(await _read(tools, index))):
                own[index] = found[0]
    return own, split_certificates(chain)


async def activate(tools: Tools, index: int, blob: bytes) -> bytes:
    """Return the secret of a credential for the key in ak.ctx. Raises `OpFailed`."""
    key = await _certified_key(tools, index)
    (tools.folder / "credential").write_bytes(_CREDENTIAL_HEADER + blob)
    command = f"activatecredential -c ak.ctx -C {key} -i credential -o secret"
    if int.from_bytes(tools.read("ek.pub")[6:10], "big") & _USER_WITH_AUTH:  # the newer templates
        await tools.with_keys(command)
        return tools.read("secret")
    await tools.run("startauthsession --policy-session -S session")
    try:
        await tools.run("policysecret -S session -c e")
        await tools.with_keys(f"{command} -P session:session")
    except OpFailed:  # not `finally`, which would go on past the deadline
        await _end_session(tools)
        raise
    await _end_session(tools)
    return tools.read("secret")


async def _end_session(tools: Tools) -> None:
    with contextlib.suppress(OpFailed):
        await tools.run("flushcontext session")


async def _read(tools: Tools, index: int) -> bytes:
    try:
        return await tools.run(f"nvread {index:#x} -C {index:#x}")
    except OpFailed:
        return await tools.run(f"nvread {index:#x} -C o")


async def _certified_key(tools: Tools, index: int) -> str:
    """Return the handle or context file of a certificate's key, and write its public area to ek.pub."""
    if index not in TEMPLATES:
        raise OpFailed(f"{index:#x} is not the index of an endorsement certificate")
    certificate = await _read(tools, index)

    def is_certified() -> bool:  # the area ends with the modulus or the point
        return tools.read("ek.pub")[-30:] in certificate

    # A stored key comes first: deriving an RSA key can take a chip a minute.
    for handle in await tools.handles("persistent"):
        if handle in _PERSISTENT:
            await tools.with_keys(f"readpublic -c {handle:#x} -o ek.pub")
            if is_certified():
                return f"{handle:#x}"
    if kind := _HIGH_RANGE.get(index):
        (tools.folder / "policy").write_bytes(_POLICY_B_SHA256)
        await tools.with_keys(
            f"createprimary -C e -g sha256 -G {kind} -a {_HIGH_ATTRIBUTES} -L policy -c ek.ctx"
        )
        await tools.with_keys("readpublic -c ek.ctx -o ek.pub")
        if is_certified():
            return "ek.ctx"
    create = f"createek -G {TEMPLATES[index]} -c ek.ctx -u ek.pub"
    await tools.with_keys(create)
    if not is_certified():
        with contextlib.suppress(OpFailed):
            await tools.with_keys(f"{create} --template")  # the maker's own
    if not is_certified():
        raise OpFailed(f"the TPM does not have the key of its certificate at {index:#x}")
    return "ek.ctx"
