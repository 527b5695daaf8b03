"""TLS 1.3 in which both ends prove that they know the secret of the run."""

import hashlib
import ssl
import tempfile
from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def context_of(secret: str, is_server: bool) -> ssl.SSLContext:
    """Return a context that shows, and accepts only, the certificate that follows from ``secret``.

    Anybody can fetch the certificate and test guesses against it, so the secret must be random, and no password.
    """
    key = Ed25519PrivateKey.from_private_bytes(hashlib.sha256(f"lightning-gossip key {secret}".encode()).digest())
    name = x509.Name.from_rfc4514_string("CN=run")
    unsigned = x509.CertificateBuilder(name, name, key.public_key(), 1, datetime(1970, 1, 1), datetime(9999, 1, 1))
    certificate = unsigned.sign(key, None).public_bytes(Encoding.PEM)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version, context.check_hostname = ssl.TLSVersion.TLSv1_3, False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=certificate.decode())
    with tempfile.TemporaryFile(buffering=0) as file:  # `ssl` reads keys only from files; this one has no name
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context
