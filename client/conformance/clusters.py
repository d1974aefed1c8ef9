"""Real clusters for the driver: one with TLS whose nodes can be killed, frozen and replaced, and one of ``kv dev``."""

import asyncio
import contextlib
import json
import random
import signal
import socket
import tempfile
import tomllib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from adapters import Json, eventually

import kvorum
import kvorum.aio

PORTS = range(10_000, 32_000, 4)
"""Below the ports of outgoing connections, one of which could otherwise take the port of a node that is down."""


@dataclass(frozen=True)
class Access:
    """How to reach a cluster, and the process of each node by its id."""

    endpoints: list[str]
    identity: Path | None
    pids: dict[bytes, int]

    def settings(self) -> Json:
        """The fields of an adapter's ``connect``."""
        if self.identity is None:
            return {"endpoints": self.endpoints}
        files = {"ca": "authority.pem", "certificate": "client.pem", "key": "client.key"}
        return {"endpoints": self.endpoints} | {name: str(self.identity / file) for name, file in files.items()}

    async def connect(self) -> kvorum.aio.Client:
        """A client for the driver's own requests."""
        identity = kvorum.Identity.from_directory(self.identity) if self.identity else None
        return await eventually(
            lambda: kvorum.aio.connect(*self.endpoints, identity=identity, deadline=30), kvorum.KvorumError
        )


@contextlib.asynccontextmanager
async def dev_cluster(kv: str) -> AsyncIterator[Access]:
    """Three fresh nodes in plaintext."""
    command = [kv, "dev", "--nodes", "3", "--port-base", "0", "--json"]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
    )
    assert process.stdout is not None
    try:
        ready = json.loads(await process.stdout.readline())
        yield Access(ready["endpoints"], None, {bytes.fromhex(node["id"]): node["pid"] for node in ready["nodes"]})
    finally:
        process.send_signal(signal.SIGINT)
        await process.wait()


def free_port() -> int:
    """A port that is free now, like the two after it."""
    while True:
        base = random.choice(PORTS)
        with contextlib.suppress(OSError), contextlib.ExitStack() as probes:
            for port in range(base, base + 3):
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    probes.enter_context(socket.socket(type=kind)).bind(("127.0.0.1", port))
            return base


class Cluster:
    """The directories that ``kv cluster init`` has made, and the nodes that run in them."""

    def __init__(self, kv: str, directory: Path) -> None:
        self.kv = kv
        self.directory = directory
        self.endpoints: dict[str, kvorum.Endpoint] = {}
        """Those of the initial members, by name."""
        self.running: dict[str, asyncio.subprocess.Process] = {}

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, kv: str, partitions: int = 64) -> AsyncIterator[Cluster]:
        """Runs the three fresh nodes n1, n2 and n3."""
        with tempfile.TemporaryDirectory() as directory:
            cluster = cls(kv, Path(directory, "cluster"))
            await cluster.create(partitions)
            try:
                await cluster.launch(*cluster.endpoints)
                await cluster.await_ready()
                yield cluster
            finally:
                await cluster.kill(*cluster.running)

    async def create(self, partitions: int = 64) -> None:
        """Writes the directories of three nodes."""
        names = ["n1", "n2", "n3"]
        nodes = [f"--node={name}=127.0.0.1:{free_port()}" for name in names]
        await self.run("cluster", "init", *nodes, f"--partitions={partitions}", f"--out={self.directory}")
        listed = tomllib.loads(self.config.read_text())["endpoints"]
        self.endpoints = dict(zip(names, map(kvorum.Endpoint.parse, listed), strict=True))

    @property
    def config(self) -> Path:
        """The config file for ``kv``."""
        return self.directory / "client" / "config.toml"

    @property
    def access(self) -> Access:
        """The initial members, without a proxy."""
        pids = {self.node_id(name): self.running[name].pid for name in self.endpoints if name in self.running}
        return Access([str(endpoint) for endpoint in self.endpoints.values()], self.config.parent, pids)

    def node_id(self, name: str) -> bytes:
        """The id of an initial member."""
        node = self.endpoints[name].node
        assert node is not None
        return node

    def certificate(self, name: str) -> Path:
        """A node's certificate. Its key is in the file with the suffix ``.key``."""
        return self.directory / name / "certificates" / "node.pem"

    async def run(self, *arguments: str, given: bytes = b"", expected: int = 0) -> bytes:
        """Runs ``kv`` and returns its output."""
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(self.kv, *arguments, stdin=pipe, stdout=pipe, stderr=pipe)
        output, errors = await process.communicate(given)
        assert process.returncode == expected, f"kv {' '.join(arguments)}: {process.returncode}: {errors.decode()}"
        return output

    async def launch(self, *names: str) -> None:
        """Starts nodes that are not running."""
        for name in names:
            with (self.directory / f"{name}.log").open("ab") as log:
                command = [self.kv, "node", "start", str(self.directory / name)]
                self.running[name] = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)

    async def kill(self, *names: str) -> None:
        """Ends nodes as a power cut would."""
        processes = [self.running.pop(name) for name in names]
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        for process in processes:
            await process.wait()

    async def add(self, name: str) -> None:
        """Starts a new member, which owns no partition yet."""
        authority = f"--ca={self.directory / 'authority'}"
        invitation = await self.run("cluster", "invite", name, authority, f"--config={self.config}")
        at = f"--at=127.0.0.1:{free_port()}"
        await self.run("node", "join", "-", at, str(self.directory / name), "--no-start", given=invitation)
        await self.launch(name)

    async def await_ready(self) -> None:
        """Waits until each initial member serves, and reaches the others."""
        identity = kvorum.Identity.from_directory(self.config.parent)

        async def check() -> None:
            for endpoint in self.endpoints.values():
                async with await kvorum.aio.connect(endpoint, identity=identity) as client:
                    assert all(node.up for node in client.topology.nodes.values())
                    await client.bucket().put(b"ready", b"", w=3, strict=True, deadline=5)
                    await client.bucket().get(b"ready", r=3, strict=True, deadline=5)

        await eventually(check, kvorum.KvorumError)
