"""A proxy in front of each node, through which a test sees and changes a client's requests and their answers.

A proxy ends TLS with its node's own certificate, and rewrites the topology so that the client finds only proxies.
"""

import asyncio
import contextlib
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import frames
from clusters import Cluster
from frames import Frame
from views import View

import kvorum
from kvorum.endpoint import ALPN, server_name

_TOPOLOGY = frames.tag("Response", "Topology")
_WELCOME = frames.tag("Greeting", "Welcome")
_ENDED = (OSError, asyncio.IncompleteReadError)


class Exchange:
    """A data request that has reached a proxy. The test's script decides what happens to it."""

    def __init__(self, link: Link, request: Frame) -> None:
        self.link = link
        self.request = request
        self.fields = frames.message("Request", request)
        self.options = frames.struct("Options", self.fields["options"])
        self.arrived = time.monotonic()

    def is_a(self, *names: str) -> bool:
        """Whether the request has one of these names."""
        return self.request[0] in [frames.tag("Request", name) for name in names]

    async def forward(self) -> Frame:
        """Sends the request to the node, and returns its response."""
        return await self.link.forward(self.request)

    async def relay(self) -> None:
        """Passes the request and its response on."""
        self.link.send("Response", await self.forward())

    async def refuse(self, error: str, *fields: object) -> None:
        """Answers with an error in place of the node."""
        self.answer(frames.error(error, *fields))

    def answer(self, response: list[Any]) -> None:
        """Sends a response, given as its tag and fields."""
        self.link.write(frames.encode([response[0], self.request[1], *response[1:]]))


type Script = Callable[[Exchange], Awaitable[None]]


class Link:
    """A client's connection to a proxy, and the proxy's to its node."""

    def __init__(self, proxy: Proxy, client: asyncio.StreamWriter, node: asyncio.StreamWriter) -> None:
        self.proxy = proxy
        self._client = client
        self._node = node
        self._waiting: dict[int, asyncio.Future[Frame]] = {}
        self._slow_write = asyncio.Lock()
        self._behind_slow_write = bytearray()

    def cut(self) -> None:
        """Ends both connections at once."""
        self._client.transport.abort()
        self._node.transport.abort()

    def write(self, raw: bytes) -> None:
        """Sends any bytes to the client."""
        if self._slow_write.locked():
            self._behind_slow_write += raw
        elif not self._client.is_closing():
            self._client.write(raw)

    async def write_slowly(self, raw: bytes) -> None:
        """Sends a frame in ten steps over about 0.2 s, as a slow link does. Other frames wait behind it."""
        async with self._slow_write:
            step = len(raw) // 10 + 1
            self._client.write(raw[:step])
            for start in range(step, len(raw), step):
                await asyncio.sleep(0.02)
                self._client.write(raw[start : start + step])
            self._client.write(bytes(self._behind_slow_write))
            self._behind_slow_write.clear()

    def send(self, choice: str, frame: Frame) -> None:
        """Sends a node's greeting or response to the client."""
        network, view = self.proxy.network, self.proxy.view
        if choice == "Response" and frame[0] == _TOPOLOGY:
            for node in frames.message(choice, frame)["nodes"]:
                proxy = network.proxies[frames.struct("Node", node)["name"]]
                node[frames.position("Node", "client_address")] = network.advertised or proxy.address
            if view:
                view.rewrite_topology(frame)
        if choice == "Greeting" and frame[0] == _WELCOME and view:
            view.rewrite_welcome(frame)
        self.write(frames.encode(frames.from_later_version(choice, frame) if network.is_later_version else frame))

    async def forward(self, request: Frame) -> Frame:
        """Sends a request to the node, and returns its response."""
        response = self._waiting[request[1]] = asyncio.Future[Frame]()
        if not self._node.is_closing():
            self._node.write(frames.encode(request))
        return await response

    async def serve(self, from_client: asyncio.StreamReader, from_node: asyncio.StreamReader) -> None:
        """Runs until one of the connections ends."""
        hello = await frames.read(from_client)
        self.proxy.greetings += 1
        if self.proxy.refusal:
            self.write(frames.encode([frames.tag("Greeting", "Refused"), hello[1], self.proxy.refusal]))
            # The client closes the connection, so that no reset overtakes the refusal.
            await from_client.read()
            return
        self._node.write(frames.encode(hello))
        self.send("Greeting", await frames.read(from_node))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._read_responses(from_node))
            while True:
                tasks.create_task(self._handle(await frames.read(from_client)))

    async def _read_responses(self, from_node: asyncio.StreamReader) -> None:
        while True:
            response = await frames.read(from_node)
            self._waiting.pop(response[1]).set_result(response)

    async def _handle(self, request: Frame) -> None:
        if "options" not in frames.message("Request", request):
            self.send("Response", await self.forward(request))
            return
        exchange = Exchange(self, request)
        self.proxy.network.seen.append(exchange)
        await self.proxy.network.script(exchange)


class Proxy:
    """The listener in front of one node."""

    def __init__(self, network: Network, name: str) -> None:
        self.network = network
        self.name = name
        self.node = network.cluster.node_id(name)
        self.address = ""
        self.dials = 0
        """How many clients have completed the handshake."""
        self.greetings = 0
        """How many clients have sent a greeting after the handshake."""
        self.is_down = False
        """It ends every connection before the greeting."""
        self.refusal: list[Any] | None = None
        """The error with which it answers every greeting."""
        self.view: View | None = None
        """What it tells clients about the cluster, in place of the truth."""
        self.links: set[Link] = set()
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.set_alpn_protocols([ALPN])
        self._tls.load_verify_locations(network.cluster.config.with_name("authority.pem"))
        self._tls.verify_mode = ssl.CERT_OPTIONAL
        self.present(network.cluster.certificate(name))

    @property
    def endpoint(self) -> str:
        """The endpoint that leads to the node through this proxy."""
        return f"tls://{self.node.hex()}@{self.address}"

    def present(self, certificate: Path) -> None:
        """Uses another certificate for later connections."""
        self._tls.load_cert_chain(certificate, certificate.with_suffix(".key"))

    def set_down(self, is_down: bool) -> None:
        """Cuts all connections and refuses new ones, or accepts them again."""
        self.is_down = is_down
        if is_down:
            self._cut_links()

    def refuse_greetings(self, error: list[Any]) -> None:
        """Cuts all connections, and answers later greetings with this error."""
        self.is_down, self.refusal = False, error
        self._cut_links()

    def _cut_links(self) -> None:
        for link in list(self.links):
            link.cut()

    async def listen(self) -> asyncio.Server:
        """Starts to accept clients."""
        server = await asyncio.start_server(self._accept, "127.0.0.1", 0, ssl=self._tls)
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        return server

    async def _accept(self, from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        self.dials += 1
        cluster = self.network.cluster
        # The node must see the same credentials as the proxy.
        if client.get_extra_info("peercert"):
            identity = kvorum.Identity.from_directory(cluster.config.parent)
        else:
            identity = kvorum.Identity(cluster.config.with_name("authority.pem"))
        port, name = cluster.endpoints[self.name].port, server_name(self.node)
        with contextlib.suppress(*_ENDED), contextlib.ExitStack() as stack:
            stack.callback(client.transport.abort)
            from_node, node = await asyncio.open_connection(
                "127.0.0.1", port, ssl=identity.context, server_hostname=name
            )
            link = Link(self, client, node)
            stack.callback(link.cut)
            stack.callback(self.links.discard, link)
            self.links.add(link)
            if not self.is_down:
                await link.serve(from_client, from_node)


class Network:
    """The proxies of all nodes, for one test."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.proxies = {name: Proxy(self, name) for name in cluster.endpoints}
        self.script: Script = Exchange.relay
        self.seen: list[Exchange] = []
        self.advertised: str | None = None
        """The address that the topology gives for every node, in place of its proxy's."""
        self.is_later_version = False
        """Every answer gets unknown fields."""

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, cluster: Cluster) -> AsyncIterator[Network]:
        """Runs the proxies."""
        network = cls(cluster)
        servers = [await proxy.listen() for proxy in network.proxies.values()]
        try:
            yield network
        finally:
            for server in servers:
                server.close()
            network.set_down(True)

    def set_down(self, is_down: bool) -> None:
        """Takes all proxies down, or brings them back."""
        for proxy in self.proxies.values():
            proxy.set_down(is_down)

    def heal(self) -> None:
        """Passes everything on again, and forgets the requests seen so far."""
        self.script = Exchange.relay
        self.seen = []
        self.set_down(False)
