"""Real TPM 2.0 emulators, with endorsement certificates from a made-up maker that has an intermediate CA."""

import hashlib
import os
import shutil
import signal
import subprocess
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_public_key

from gridctl.trust.tpm.endorsement import EK_PURPOSE, TPM_MAKER
from support.fleets.agents import DEADLINE_S, wait_for
from support.programs import need

INDEXES = {"rsa": 0x1C00002, "ecc": 0x1C0000A, "ecc384": 0x1C00016, "rsa3072": 0x1C0001C}
#: What every emulator measures when it boots.
BOOT = {0: "firmware", 4: "boot loader", 7: "secure boot"}
MAKER_NAME = x509.SubjectAlternativeName(
    [x509.DirectoryName(x509.Name([x509.NameAttribute(TPM_MAKER, "id:00001014")]))]
)
ENDORSEMENT = (x509.BasicConstraints(False, None), MAKER_NAME, x509.ExtendedKeyUsage([EK_PURPOSE]))
IS_CA = (x509.BasicConstraints(True, None),)


def measured(text: str) -> str:
    """The value of a PCR after this one measurement."""
    return hashlib.sha256(bytes(32) + hashlib.sha256(text.encode()).digest()).hexdigest()


class Maker:
    """A CA; self-signed without a parent."""

    def __init__(self, name: str, parent: "Maker | None" = None, extensions=IS_CA) -> None:
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        self.der = (parent or self).issue(self.key.public_key(), extensions, self.name)
        self.certificate = x509.load_der_x509_certificate(self.der)
        self.pem = self.certificate.public_bytes(Encoding.PEM).decode()

    def issue(self, key, extensions=ENDORSEMENT, subject=None, until_year: int = 9999) -> bytes:
        """Like a chip's, an endorsement certificate has no subject."""
        validity = datetime(2015, 1, 1, tzinfo=UTC), datetime(until_year, 12, 31, tzinfo=UTC)
        builder = x509.CertificateBuilder(
            self.name, subject or x509.Name([]), key, x509.random_serial_number(), *validity
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=True)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(Encoding.DER)


class Swtpm:
    """One emulator. `config` is its line for agent.toml."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.tcti = f"swtpm:path={folder}/socket"
        self.config = f'tpm = "{self.tcti}"\n'
        self._process: subprocess.Popen[bytes] | None = None

    def reboot(self) -> None:
        """Cut the power, start, and measure the good boot."""
        self.stop()
        socket = self.folder / "socket"
        socket.unlink(missing_ok=True)
        command = (
            f"swtpm socket --tpm2 --tpmstate dir={self.folder} --flags not-need-init,startup-clear"
            f" --server type=unixio,path={socket} --ctrl type=unixio,path={socket}.ctrl"
        )
        self._process = subprocess.Popen(
            command.split(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        wait_for("the TPM answers", lambda: self.tool("getrandom --hex 1"))
        for pcr, text in BOOT.items():
            self.extend(pcr, text)

    def tool(self, command: str) -> bytes:
        done = subprocess.run(
            f"tpm2_{command}".split(),
            cwd=self.folder,
            env=os.environ | {"TPM2TOOLS_TCTI": self.tcti},
            capture_output=True,
            timeout=DEADLINE_S,
            check=False,
        )
        if done.returncode:
            raise OSError(done.stderr.decode())
        return done.stdout

    def extend(self, pcr: int, text: str = "something else") -> None:
        self.tool(f"pcrextend {pcr}:sha256={hashlib.sha256(text.encode()).hexdigest()}")

    def endorsement_key(self, kind: str):
        self.tool(f"createek -G {kind} -c ek.ctx -u ek.pem -f pem")
        self.tool("flushcontext -t")
        return load_pem_public_key((self.folder / "ek.pem").read_bytes())

    def store(self, index: int, content: bytes) -> None:
        (self.folder / "nv").write_bytes(content)
        self.tool(f"nvdefine {index:#x} -C p -s {len(content)} -a ppwrite|authread|no_da|platformcreate")
        self.tool(f"nvwrite {index:#x} -C p -i nv")

    def hang(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait(DEADLINE_S)


class Tpms:
    """The emulators of one test, and their maker."""

    def __init__(self) -> None:
        need("swtpm", "swtpm_setup", "tpm2_quote")
        self.root = Path(tempfile.mkdtemp(prefix="tpm"))
        self.maker = Maker("Maker Root")
        self.factory = Maker("Maker Factory", self.maker)
        self.ca_file = self.root / "maker.pem"
        self.ca_file.write_text(self.maker.pem)
        self.by_name: dict[str, Swtpm] = {}

    def __enter__(self) -> "Tpms":
        return self

    def __exit__(self, *error: object) -> None:
        for tpm in self.by_name.values():
            tpm.stop()
        shutil.rmtree(self.root)

    def blank(self, name: str) -> Swtpm:
        """Start an emulator without a certificate."""
        tpm = self.by_name[name] = Swtpm(self.root / name)
        tpm.folder.mkdir(exist_ok=True)
        tpm.reboot()
        return tpm

    def start(self, name: str, *, trusted: bool = True, kind: str = "ecc") -> Swtpm:
        """Start an emulator with a padded certificate, and the intermediate CA across two indexes."""
        tpm, issuer = self.blank(name), self.factory if trusted else Maker("Unknown Maker")
        tpm.store(INDEXES[kind], issuer.issue(tpm.endorsement_key(kind)).ljust(1600, b"\xff"))
        tpm.store(0x1C00100, issuer.der[:200])
        tpm.store(0x1C00101, issuer.der[200:] + bytes(50))
        return tpm

    def policy(self, mode: str, timeout_s: float = 60.0, *, reference: bool = True) -> str:
        """The tables for the end of policy.toml, under which a good boot is attested."""
        text = f'[attestation]\nmode = "{mode}"\nendorsement_ca = "{self.ca_file}"\ntimeout_s = {timeout_s}\n'
        values = "".join(f'pcrs.{pcr} = "{measured(what)}"\n' for pcr, what in BOOT.items())
        return text + f'[[attestation.reference]]\nname = "good"\n{values}' * reference
