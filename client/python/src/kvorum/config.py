"""Finds the cluster in the same way as ``kv``: from ``KVORUM_ENDPOINTS``, then the config file, then the ports of ``kv dev``.

Only the first source with endpoints is used. Mixing sources would let a forgotten config file send a test's writes to production. The
config file always supplies the certificates, and the node ids of the addresses that it lists. Its cluster name and access token apply
only to nodes that it lists or whose certificate is verified.
"""

import contextlib
import os
import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvorum.endpoint import Endpoint, Identity, bare
from kvorum.errors import ConnectError
from kvorum.routing import Topology

ENDPOINTS = "KVORUM_ENDPOINTS"
TOKEN = "KVORUM_TOKEN"  # noqa: S105 - the name of a variable

_DEV_PORTS = range(7401, 7501, 10)
_DEV_ORIGIN = "the ports of kv dev"
_TEXT_BYTES = 16 * 1024 * 1024
_SETTINGS = ("cluster", "endpoints", "ca", "certificate", "key", "revoked", "token_file")


@dataclass(frozen=True)
class Found:
    """The endpoints and credentials to connect with."""

    endpoints: list[Endpoint]
    origin: str
    """The source of the endpoints, for error messages."""
    identity: Identity | None
    token: str
    cluster: str | None
    members: Members


@dataclass(frozen=True)
class Members:
    """The members that ``kv`` has saved beside the config file."""

    path: Path | None = None
    endpoints: tuple[Endpoint, ...] = ()
    has_later_layout: bool = False
    """The cluster has changed its first layout."""
    configured: tuple[Endpoint, ...] = ()
    """The config file's endpoints, which may name former members."""

    def check_not_forgotten_by(self, topology: Topology) -> None:
        """Refuses an initial member that has forgotten the later ones with its disk. It would answer as an empty cluster.

        :raises ConnectError: says how to continue.
        """
        saved = {member.node for member in self.endpoints}
        is_back_at_start = self.has_later_layout and topology.has_first_layout()
        is_of_this_cluster = any(it.node == topology.told_by for it in self.endpoints + self.configured)
        if is_back_at_start and is_of_this_cluster and not saved.issubset(topology.nodes):
            node = topology.nodes.get(topology.told_by)
            raise ConnectError(
                f"node {node.name if node else topology.told_by.hex()} may have lost its data: it does not know the members "
                "that joined later, and none of those answers. Start the other nodes. If they are lost for good, "
                f"delete {self.path} to use the cluster without their data"
            )


def find() -> Found:
    """Reads the settings from the environment and the config file.

    :raises ValueError: names the variable or file, and what is wrong with it. Never a secret.
    """
    path = _config_path()
    named = os.environ.get(ENDPOINTS, "")
    config = _Config()
    if path and (path.is_file() or (not bare(named) and _may_exist(path))):
        config = _Config.read(path)
    members = config.members()
    if bare(named):
        with _errors_name(ENDPOINTS):
            endpoints, origin = Endpoint.parse_all(named), ENDPOINTS
    elif config.endpoints:
        remembered = [member for member in members.endpoints if member not in config.endpoints]
        endpoints, origin = config.endpoints + remembered, str(path)
    elif config.path is not None:
        raise ValueError(f"{path} lists no endpoints: add some, or set {ENDPOINTS}")
    else:
        endpoints, origin = [Endpoint("127.0.0.1", port) for port in _DEV_PORTS], _DEV_ORIGIN
    given = endpoints
    endpoints = [config.complete(endpoint) for endpoint in given]
    is_for_these = all(config.lists(each) or config.verifies(each) for each in endpoints)
    # Another member may have taken an address over. A loopback address without an id would be tried in plaintext.
    endpoints += [each for each in given if each not in endpoints and not each.is_loopback]
    if token := bare(os.environ.get(TOKEN, "")):
        with _errors_name(TOKEN):
            check_token(token)
    elif is_for_these:
        token = config.token()
    if token and origin == _DEV_ORIGIN:
        # Never send a token to a guessed port, where any program might listen.
        raise ValueError(f"an access token needs an explicit endpoint: pass one, or set {ENDPOINTS}")
    return Found(endpoints, origin, config.identity, token, config.cluster if is_for_these else None, members)


def check_token(token: str) -> None:
    """Checks the format of an access token.

    :raises ValueError: if it is invalid. The message omits the text, which may be a secret.
    """
    if not re.fullmatch("kvorum_[0-9a-f]{16}_[0-9a-f]{64}", token):
        raise ValueError("not an access token, as kv auth create prints it: kvorum_, 16 hex digits, _, 64 hex digits")


@dataclass(frozen=True)
class _Config:
    """The contents of the client's config file."""

    path: Path | None = None
    endpoints: list[Endpoint] = field(default_factory=list)
    identity: Identity | None = None
    token_file: Path | None = None
    cluster: str | None = None

    @classmethod
    def read(cls, path: Path) -> _Config:
        text = _read(path)
        with _errors_name(path):
            return cls._parse(path, tomllib.loads(text))

    @classmethod
    def _parse(cls, path: Path, raw: dict[str, Any]) -> _Config:
        for name, value in raw.items():
            if name not in _SETTINGS:
                raise ValueError(
                    f"there is no setting {name!r}; the settings are {', '.join(_SETTINGS)} (a file with a token)"
                )
            if not isinstance(value, list if name == "endpoints" else str):
                raise ValueError(f"{name} must be {'a list' if name == 'endpoints' else 'text'}")
        files = {name: path.parent / value for name, value in raw.items() if name not in ("cluster", "endpoints")}
        authority, certificate, key = (files.get(name) for name in ("ca", "certificate", "key"))
        if (certificate is None) != (key is None) or (certificate and not authority):
            raise ValueError("ca, certificate and key belong together: give all three, ca alone, or none")
        if "revoked" in files and not authority:
            raise ValueError("revoked needs ca")
        identity = Identity(authority, certificate, key, files.get("revoked")) if authority else None
        endpoints = [Endpoint.parse(str(text)) for text in raw.get("endpoints", [])]
        return cls(path, endpoints, identity, files.get("token_file"), raw.get("cluster"))

    def lists(self, endpoint: Endpoint) -> bool:
        """Whether the file has this endpoint, with the same transport."""
        return any(known == endpoint and known.is_plain == endpoint.is_plain for known in self.endpoints)

    def verifies(self, endpoint: Endpoint) -> bool:
        """Whether the node's certificate is verified before anything is sent. A bare loopback address is tried in plaintext."""
        if endpoint.plain:
            return False
        return bool(endpoint.node) or (self.identity is not None and not endpoint.is_loopback)

    def complete(self, endpoint: Endpoint) -> Endpoint:
        """An endpoint with the node id that the file knows for the same address."""
        if endpoint.node or endpoint.plain:
            return endpoint
        same = (known for known in self.endpoints if (known.host, known.port) == (endpoint.host, endpoint.port))
        return next(same, endpoint)

    def members(self) -> Members:
        """The members that ``kv`` cached for this file, unless its endpoints have changed since."""
        if self.path is None or self.identity is None:
            return Members()
        path = Path(f"{self.path.resolve()}.members")
        try:
            saved = tomllib.loads(_read(path))
            configured, members = (
                [Endpoint.parse(str(text)) for text in saved[name]] for name in ("configured", "members")
            )
        except ValueError, KeyError, TypeError:
            return Members()
        if configured != self.endpoints:
            return Members()
        certified = tuple(member for member in members if member.node and not member.plain)
        return Members(path, certified, saved.get("has_later_layout") is True, tuple(configured))

    def token(self) -> str:
        """Reads the access token from ``token_file``."""
        if self.token_file is None:
            return ""
        with _errors_name(f"{self.path} names a token_file"):
            token = bare(_read(self.token_file))
            with _errors_name(self.token_file):
                check_token(token)
        return token


def _config_path() -> Path | None:
    """Where ``kv`` keeps its settings. Relative paths in these variables do not count."""
    for variable, below in (("XDG_CONFIG_HOME", "kvorum"), ("HOME", ".config/kvorum")):
        home = Path(os.environ.get(variable, ""))
        if home.is_absolute():
            return home / below / "config.toml"
    return None


def _may_exist(path: Path) -> bool:
    """A config file that cannot be read is an error, because a local ``kv dev`` must not take the place of its cluster."""
    try:
        path.lstat()
    except FileNotFoundError, NotADirectoryError:
        # A link may lead to a volume that is not mounted.
        return any(parent.is_symlink() and not parent.exists() for parent in path.parents)
    except OSError:
        return True
    return True


def _read(path: Path) -> str:
    """The text of a file, however an editor saved it: UTF-8, or UTF-16 with a byte order mark."""
    try:
        with path.open("rb") as file:
            raw = file.read(_TEXT_BYTES + 1)
        if len(raw) > _TEXT_BYTES:
            raise ValueError(f"{path} is too large: the limit is 16 MiB")
        return raw.decode("utf-16" if raw[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError:
        # The error would show what is in the file.
        raise ValueError(f"{path}: not text: save it as UTF-8") from None


@contextlib.contextmanager
def _errors_name(origin: object) -> Iterator[None]:
    """Prefixes errors with the variable or file that caused them."""
    try:
        yield
    except (ValueError, OSError) as error:
        raise ValueError(f"{origin}: {error}") from None
