"""Node addresses and the client's TLS identity.

>>> Endpoint.parse("127.0.0.1:7401")
Endpoint(host='127.0.0.1', port=7401, node=None, plain=False)
>>> Endpoint.parse("00ab00000000000000000000000000ff@[::1]:7401").host
'::1'
"""

import base64
import contextlib
import functools
import ipaddress
import re
import ssl
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ALPN = "kvorum-client/1"

_SEQUENCE = 0x30

_BLANKS = " \t\r\n\v\f\ufeff"
_SCHEMES = ("plain", "tls", "quic")


def bare(text: str) -> str:
    """A text without blanks, line ends, a byte order mark, and one pair of quotes around it.

    >>> bare(' "a b" ')
    'a b'
    """
    text = text.strip(_BLANKS)
    if len(text) >= 2 and text[0] == text[-1] and text[0] in "'\"":
        return text[1:-1].strip(_BLANKS)
    return text


@dataclass(frozen=True)
class Endpoint:
    """A node's client port: ``[tls://|plain://][ID@]HOST:PORT``.

    With an id, the client uses TLS and accepts only that node. Without one, it tries plaintext on loopback, as ``kv dev`` expects,
    and otherwise accepts any node certified by the CA. This client treats ``quic://`` as TLS on the same port.
    """

    host: str
    port: int
    node: bytes | None = None
    plain: bool = field(default=False, compare=False)
    """Use plaintext even if a node id is given."""

    @classmethod
    def parse(cls, text: str) -> Endpoint:
        """Parses an endpoint.

        :raises ValueError: says what is wrong with it.
        """
        scheme, separator, rest = bare(text).removesuffix("/").rpartition("://")
        identity, _, address = rest.rpartition("@")
        host, _, port = address.rpartition(":")

        def wrong(cause: str) -> ValueError:
            # Redact the text before '@' and anything that looks like a token: both may be secrets.
            shown = re.sub("kvorum_[0-9a-z_]*", "kvorum_...", address)
            return ValueError(f"{scheme}{separator}{'...@' if identity else ''}{shown}: {cause}")

        if separator and scheme not in _SCHEMES:
            raise wrong(f"the scheme is plain:// or tls://, not {scheme}://; HOST:PORT alone will do")
        if re.search(r"[,;\s]", rest):
            raise wrong("pass several endpoints as separate arguments, or as one comma-separated string")
        if not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
            raise wrong("an endpoint ends in ':' and a port from 1 to 65535")
        if identity and not re.fullmatch("[0-9a-f]{32}", identity):
            raise wrong("the text before '@' must be a node id of 32 lowercase hex digits")
        if not identity and scheme in ("tls", "quic"):
            raise wrong(f"over {scheme}:// the endpoint names the node: ID@HOST:PORT")
        if not _is_host(host):
            raise wrong("the host is a name, an IPv4 address, or an IPv6 address in brackets")
        node = bytes.fromhex(identity) if identity else None
        return cls(host.removeprefix("[").removesuffix("]"), int(port), node, scheme == "plain")

    @classmethod
    def parse_all(cls, text: str) -> list[Endpoint]:
        """The endpoints in a text, with commas or blanks between them, and perhaps quotes around some.

        :raises ValueError: says what is wrong with one of them.
        """
        return [cls.parse(word) for word in re.split(r"[,\s'\"\ufeff]+", text) if word]

    @property
    def is_plain(self) -> bool:
        """Whether it may be reached in plaintext."""
        return self.plain or self.node is None

    @property
    def is_name(self) -> bool:
        """Whether the host is a name, which may have several addresses."""
        try:
            return not ipaddress.ip_address(self.host)
        except ValueError:
            return True

    @property
    def is_loopback(self) -> bool:
        """Whether the host is a loopback address or ``localhost``."""
        return self.host == "localhost" if self.is_name else ipaddress.ip_address(self.host).is_loopback

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        prefix = "" if self.node is None else f"{self.node.hex()}@"
        return f"{prefix}{host}:{self.port}"


def _is_host(text: str) -> bool:
    if text.startswith("[") or ":" in text:
        try:
            return bool(ipaddress.IPv6Address(text.removeprefix("[").removesuffix("]")))
        except ValueError:
            return False
    return bool(text) and "/" not in text


class Identity:
    """The cluster's CA, which is the only trusted root, and optionally a client certificate and key.

    ``kv cluster init`` writes the three files into the directory ``client``: ``Identity.from_directory("cluster/client")``.
    A client with an access token needs the authority alone: ``Identity("authority.pem")``.
    ``revoked`` is a copy of the authority's ``revoked.pem``: nodes on that list are refused.
    """

    def __init__(
        self,
        authority: str | Path,
        certificate: str | Path | None = None,
        key: str | Path | None = None,
        revoked: str | Path | None = None,
    ) -> None:
        self._files = (authority, certificate, key, revoked)
        self.context = self._load()
        self._revoked = set() if revoked is None else _revoked_serials(Path(revoked))

    def refuses(self, certificate: dict[str, Any]) -> bool:
        """Whether a verified certificate is on the revocation list."""
        return int(certificate["serialNumber"], 16) in self._revoked

    @functools.cached_property
    def context_for_any_node(self) -> ssl.SSLContext:
        """For an endpoint without an id. It verifies the chain; the caller must check the name with :func:`certified_node`."""
        context = self._load()
        context.check_hostname = False
        return context

    def _load(self) -> ssl.SSLContext:
        authority, certificate, key, _ = self._files
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        with _errors_name(authority):
            context.load_verify_locations(cafile=str(authority))
        if certificate is not None:
            with _errors_name(certificate, key):
                context.load_cert_chain(str(certificate), None if key is None else str(key))
        context.set_alpn_protocols([ALPN])
        return context

    def __reduce__(self) -> tuple[type[Identity], tuple[str | Path | None, ...]]:
        """Another process reads the files itself."""
        return Identity, self._files

    @classmethod
    def from_directory(cls, directory: str | Path) -> Identity:
        """The identity in a directory that ``kv cluster init`` made."""
        directory = Path(directory)
        return cls(directory / "authority.pem", directory / "client.pem", directory / "client.key")


@contextlib.contextmanager
def _errors_name(*files: str | Path | None) -> Iterator[None]:
    """OpenSSL's errors do not say which file is meant."""
    named = " and ".join(str(file) for file in files if file is not None)
    try:
        yield
    except ssl.SSLError as error:
        cause = "not in PEM form, saved with a byte order mark, or not a certificate and its own key"
        raise ssl.SSLError(error.errno, f"{named}: {cause} ({error.reason or error.strerror})") from None
    except OSError as error:
        raise type(error)(error.errno, error.strerror, named) from None


def _revoked_serials(path: Path) -> set[int]:
    """The serial numbers in a file of revocation lists. OpenSSL's own check would refuse every node of an authority that has no list."""
    pem = path.read_bytes()
    lists = re.findall(rb"-----BEGIN X509 CRL-----(.*?)-----END X509 CRL-----", pem, re.DOTALL)
    if not lists:
        raise ValueError(f"{path}: there is no revocation list in it: PEM from BEGIN X509 CRL is expected")
    # The pattern skips a list whose first or last line is damaged, or that was appended in UTF-16.
    if pem.count(b"CRL-") != 2 * len(lists) or b"\0" in pem:
        raise ValueError(f"{path}: a revocation list is damaged, or has another encoding: copy the file again")
    serials: set[int] = set()
    try:
        for text in lists:
            # A block with two lists has padding in its middle, or two elements.
            digits = re.sub(rb"\\[rn]|[\s'\"]", b"", text)
            ((_, whole),) = _elements(base64.b64decode(digits, validate=True))
            signed = _elements(whole)[0][1]
            # The third sequence lists the certificates, after the algorithm and the issuer (RFC 5280, 5.1).
            for entries in [content for tag, content in _elements(signed) if tag == _SEQUENCE][2:]:
                serials.update(int.from_bytes(_elements(entry)[0][1]) for _, entry in _elements(entries))
    except IndexError, ValueError:
        raise ValueError(f"{path}: the revocation list is damaged") from None
    return serials


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """The tag and the content of each DER element."""
    elements, at = [], 0
    while at < len(der):
        tag, length, at = der[at], der[at + 1], at + 2
        if length > 0x80:
            length, at = int.from_bytes(der[at : at + length - 0x80]), at + length - 0x80
        if at + length > len(der):
            raise ValueError("an element is cut short")
        elements.append((tag, der[at : at + length]))
        at += length
    return elements


def server_name(node: bytes) -> str:
    """The one DNS name in a node's certificate."""
    return f"{node.hex()}.node.kvorum.internal"


def certified_node(certificate: dict[str, Any]) -> bytes | None:
    """The id of the node that a verified certificate names.

    >>> certified_node({"subjectAltName": [("DNS", server_name(bytes(16)))]}) == bytes(16)
    True
    >>> certified_node({"subjectAltName": [("DNS", "client.kvorum.internal")]}) is None
    True
    """
    for kind, name in certificate.get("subjectAltName", ()):
        if kind == "DNS" and (found := re.fullmatch(r"([0-9a-f]{32})\.node\.kvorum\.internal", name)):
            return bytes.fromhex(found[1])
    return None
