"""The core of the client: connection pool, topology refresh, retries and hedging.

The caller's deadline covers connecting, waiting, backoff and retries. Each attempt gets half of the remaining time, so that another
node can be tried if one hangs. An unusually slow attempt is hedged: the operation is also sent to another node with the same id, and
the first success wins. There is no hedge while a large frame is making progress, because it would share the slow link.

The pieces of large values have their own connections, so that small requests, such as a lease's renewals, do not wait behind them.

The configured endpoints are needed only to connect. The client then tracks the membership, even when idle, so it survives the
replacement of every node. A removed node may report a stale member list, so the members of the newest layout seen are asked first.
The topology of a node that reaches no majority is provisional: the client asks the other endpoints and members for a better one.
"""

import asyncio
import contextlib
import os
import random
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from kvorum import messages
from kvorum.config import Members
from kvorum.connection import Connection, Lost, NotSent, Silent
from kvorum.endpoint import Endpoint, Identity
from kvorum.errors import (
    AccessReason,
    AppliedBelowW,
    Argument,
    ClockSkew,
    ConditionFailed,
    ConnectError,
    DeadlineExceeded,
    DiskFull,
    EarlierAttemptUnknown,
    InvalidArgument,
    KvorumError,
    Locked,
    NeedsUpload,
    NoAnswer,
    NoSuchBucket,
    NoSuchVersion,
    OldNode,
    OutcomeUnknown,
    Overloaded,
    OwnerCause,
    ProtocolError,
    RequestError,
    SessionUnmet,
    StaleOperation,
    Stopping,
    TooManyVersions,
    Unauthenticated,
    Unavailable,
    Uncovered,
)
from kvorum.progress import SILENCE_S, SLOW_LINK_PATIENCE_S
from kvorum.routing import Topology
from kvorum.session import Session

TOPOLOGY_AGE_S = 30.0
"""The age at which the topology is fetched again, whether or not requests are made."""

PROVISIONAL_AGE_S = 1.0
"""The age at which a request refreshes a provisional or outdated topology. Its node may answer from stale data without any error."""

TOPOLOGY_PAUSE_S = 0.2
"""The shortest time between two fetches of the topology: failures must not add load."""

CUT_OFF_PATIENCE_S = 2.0
"""How long to wait for the answer of a member that may be cut off from the others."""
TOPOLOGY_PATIENCE_S = 0.5
"""How long one node may take to send the topology while others could send it, besides the round trip."""

NEXT_SEED_S = 0.25
"""The pause before the next seed is tried while others have not answered."""

UNREACHABLE_REST_S = 0.5
"""How long an unreachable or silent node is skipped."""

SECOND_LOOK_S = 0.05
"""How long a request waits to reconnect to such a node. A slower connection completes in the background."""

ANSWER_GRACE_S = 0.25
"""How much longer than the deadline sent with a request the client waits: an answer "outcome unknown" says more than a timeout."""

HEDGE_DELAY_LONGEST_S = 1.0
"""The longest delay before a small request is hedged. When nodes fail, the other answers are slow, too."""

BULK_TIME_ASSUMED_S = 1.5
"""The response time that is assumed for bulk data at first. Pieces compete for a slow link, so one connection may get nothing for seconds."""

HEDGE_PERCENT = 5
"""Hedges per hundred operations."""

HEDGES_SAVED = 10
"""The burst size of the hedging budget. One hedge is enough to detect a silent node and release all requests that wait for it."""

ON_THE_WAY_S = 60.0
"""Transmission time allowed for bulk data on top of the deadline: enough for three pieces at a time at 2 Mbit/s."""

SLOW_READ_LONGEST_S = 600.0
"""How long a read of a watch or download waits beyond its deadline while its link is busy. A retry would queue behind the answer."""

THROTTLED_LONGEST_S = 600.0
"""How long a request of a large transfer is repeated while nodes answer that they are overloaded."""

DEADLINE_GROWTH = 4
"""The factor by which a transfer extends its deadline after nodes were too slow."""

ATTEMPTS = 16
"""Attempts of one request. The deadline alone is no bound: a node that refuses within microseconds would get ten thousand attempts."""

BACKOFF_FIRST_S = 0.020
BACKOFF_LONGEST_S = 1.0

FULL_NODES = 3
"""A write fails after this many ``DiskFull`` errors: the usual replication factor."""

LEAD_LONGEST_S = 0.5
"""The most that is added to the time from a ``StaleOperation``. A key always accepts up to a second."""

_WHOLE_BELOW_S = 0.5

_WRITES = (
    messages.Put,
    messages.Delete,
    messages.BatchPut,
    messages.Update,
    messages.CreateBucket,
    messages.SetBucket,
    messages.SetQuota,
    messages.ChangeCluster,
    messages.FinishUpload,
    messages.AbortUpload,
    messages.DeleteBucket,
    messages.EditVersion,
)

_BULK = (messages.PutPiece, messages.SealPart, messages.GetRange)
"""Requests that move bulk data, which may be slow on the network or disk."""

_TRANSFER_STEPS = (messages.PlacePart, messages.FinishUpload, *_BULK)
"""The steps of a large put or get. A busy cluster slows them down and does not fail them."""

_STREAMED_READS = (messages.GetRange, messages.GetState, messages.BatchGetState)
"""The reads of downloads and watches. Many run at once, so their answers may queue on a slow link."""

_PLACED = (messages.PutPiece, messages.SealPart)
"""Requests for specific fragment holders. If those fail, the part is placed again instead of retrying."""


class _Link:
    """The connection to one node, or the last attempt to open it."""

    def __init__(self) -> None:
        self.connection: Connection | None = None
        self.opening: asyncio.Task[Connection | ConnectError] | None = None
        self.failure: ConnectError | None = None
        """Why the last attempt to connect failed."""
        self.backoff_until = 0.0


class _LoopState:
    """The state that belongs to one event loop."""

    def __init__(self) -> None:
        self.links: dict[tuple[bytes, bool], _Link] = {}
        """By node, and by whether they carry bulk data."""
        self.asking = asyncio.Lock()
        """Held while the topology is fetched."""
        self.learning: asyncio.Task[None] | None = None
        self.searches: set[asyncio.Task[Topology | None]] = set()
        """The searches for a better topology that are still running."""
        self.following: asyncio.TimerHandle | None = None
        """The timer that checks the topology's age."""
        self.topology: Topology | None = None
        """The topology last used to prune ``links``."""
        self.is_closed = False


class Cluster:
    """The state shared by all requests to one cluster.

    Connections belong to one event loop. On another loop, thread or process new ones are opened; everything else is shared.
    """

    def __init__(
        self, seeds: list[Endpoint], identity: Identity | None, token: str, cluster: str | None, deadline_s: float
    ) -> None:
        self.deadline_s = deadline_s
        self._seeds = seeds
        self._identity = identity
        self._token = token
        self._cluster = cluster
        self._plain = True
        self._topology: Topology | None = None
        self._newest: Topology | None = None
        """The topology with the newest layout seen so far."""
        self._begin()

    def _begin(self) -> None:
        self._fetched_at = 0.0
        self.hedging = Hedging()
        self.bulk_hedging = Hedging(BULK_TIME_ASSUMED_S, SLOW_LINK_PATIENCE_S)
        self._spread = random.randrange(1024)
        self._doubted = False
        self._is_provisional = False
        """The last topology fetched had no majority, or an outdated layout."""
        self._loop_states: dict[asyncio.AbstractEventLoop, _LoopState] = {}

    def __getstate__(self) -> dict[str, Any]:
        """Pickles the settings and the topology, without connections."""
        lasting = ("deadline_s", "_seeds", "_identity", "_token", "_cluster", "_plain", "_topology", "_newest")
        return {name: getattr(self, name) for name in lasting}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._begin()

    @property
    def home(self) -> _LoopState:
        """The state of the running event loop."""
        loop = asyncio.get_running_loop()
        home = self._loop_states.get(loop)
        if home is None:
            for ended in [known for known in list(self._loop_states) if known.is_closed()]:
                self._loop_states.pop(ended, None)
            home = self._loop_states[loop] = _LoopState()
            self._follow_in(TOPOLOGY_AGE_S)
        return home

    def _follow_in(self, pause_s: float) -> None:
        """Schedules a check of the topology's age. The timer does not keep the client alive."""
        own = weakref.ref(self)

        def follow() -> None:
            if (cluster := own()) is not None:
                cluster._follow()

        self.home.following = asyncio.get_running_loop().call_later(pause_s, follow)

    def _follow(self) -> None:
        left_s = self._fetched_at + TOPOLOGY_AGE_S - _now()
        if left_s <= 0 and self._topology is not None and not self.home.asking.locked():
            self.home.learning = asyncio.create_task(self._try_refresh())
        self._drop_former()
        self._follow_in(left_s if left_s > 0 else TOPOLOGY_AGE_S)

    def _member(self, node: bytes) -> messages.TopologyNode | None:
        newest = self._newest or self.topology
        return self.topology.nodes.get(node) or newest.nodes.get(node)

    def _drop_former(self) -> None:
        """Drops this loop's connections to former members."""
        home = self.home
        if home.topology is self._topology:
            return
        home.topology = self._topology
        for (node, is_bulk), link in list(home.links.items()):
            if self._member(node) is None and link.opening is None:
                del home.links[node, is_bulk]
                if link.connection is not None:
                    link.connection.retire()

    async def connect(self, remembered: Members | None = None) -> None:
        """Fetches the topology from the first seed that gives it.

        :raises ConnectError: says why each endpoint cannot be used.
        """
        told = await self._first_topology(self._seeds, NEXT_SEED_S, lambda _: True)
        if remembered is not None:
            try:
                remembered.check_not_forgotten_by(told)
            except ConnectError:
                # Without a better topology there is no client, so every seed gets its full time.
                told = await self._find_preferred(told, self._seeds) or told
                remembered.check_not_forgotten_by(told)
        if told.has_first_layout() and self._has_unknown_seed(told):
            # Initial members forget the later ones with their disks. Another seed may know them.
            told = await self._search(told, [seed for seed in self._seeds if seed.node != told.told_by])
        self._remember(await self._prefer_majority(told))

    async def _first_topology(
        self, endpoints: list[Endpoint], stagger_s: float, is_wanted: Callable[[Topology], bool]
    ) -> Topology:
        """The first wanted topology from these endpoints. The next one is asked when one has answered, or after ``stagger_s``."""
        waiting = deque(endpoints)
        fetches: set[asyncio.Task[Topology]] = set()
        failures: list[ConnectError] = []
        try:
            while waiting or fetches:
                if waiting:
                    fetches.add(asyncio.create_task(self._fetch_at(waiting.popleft())))
                pause_s = stagger_s if waiting else None
                ended, _ = await asyncio.wait(fetches, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)
                for fetch in ended:
                    fetches.remove(fetch)
                    try:
                        if is_wanted(told := fetch.result()):
                            return told
                    except ConnectError as error:
                        failures.append(error)
        finally:
            for fetch in fetches:
                fetch.cancel()
            await asyncio.gather(*fetches, return_exceptions=True)
        refusal = max((error.refusal for error in failures if error.refusal), key=is_revoked, default=None)
        causes = "; ".join(map(str, failures)) or "none was given"
        raise ConnectError(f"no endpoint leads to a usable cluster: {causes}", refusal)

    async def _fetch_at(self, seed: Endpoint) -> Topology:
        """Fetches the topology over a new connection, which joins the pool if its node has none."""
        connection = await Connection.open(seed, self._identity, self._token)
        if self._cluster is not None and connection.cluster != self._cluster:
            connection.give_up()
            raise ConnectError(f"{seed}: a node of another cluster answered: {connection.cluster}")
        self._cluster = connection.cluster
        self._plain = connection.is_plain
        link = self._link(connection.node)
        # Keep an open connection, since requests may be pending on it.
        is_wanted = link.connection is None or not link.connection.is_open
        if is_wanted:
            link.connection = connection
        link.failure = None
        try:
            return await self._fetch(connection, CUT_OFF_PATIENCE_S)
        except (KvorumError, NotSent, Lost, TimeoutError) as error:
            raise ConnectError(f"{seed}: cannot fetch the topology: {str(error) or type(error).__name__}") from error
        finally:
            if not is_wanted:
                connection.give_up()

    def _has_unknown_seed(self, told: Topology) -> bool:
        nodes = told.nodes
        return len(self._seeds) > len(nodes) or any(seed.node and seed.node not in nodes for seed in self._seeds)

    @property
    def topology(self) -> Topology:
        """The last known topology."""
        assert self._topology is not None, "connected"
        return self._topology

    async def refresh(self) -> Topology:
        """Fetches the topology from any reachable member, or else from the seeds. Accepts an outdated layout only if no member has a
        current one. Concurrent callers share one fetch.
        """
        asked_at = _now()
        async with self.home.asking:
            if self._fetched_at > asked_at:
                return self.topology
            newest, outdated = self._newest or self.topology, None
            for node in dict.fromkeys([*newest.order(None, None, self.next_spread()), *self.topology.nodes]):
                try:
                    connection = await self._reach(node, insists=False)
                except KvorumError:
                    continue
                try:
                    fresh = await self._fetch(connection, TOPOLOGY_PATIENCE_S)
                    if fresh.version >= newest.version:
                        self._remember(await self._prefer_majority(fresh))
                        return self.topology
                    outdated = fresh
                except Silent:
                    self.abandon(connection)
                except KvorumError, NotSent, Lost, TimeoutError:
                    continue
            if outdated is None:
                await self.connect()
            else:
                self._remember(await self._prefer_majority(outdated))
            return self.topology

    async def call[T](
        self,
        request: messages.Request,
        kind: type[T],
        deadline_s: float | None = None,
        session: Session | None = None,
    ) -> T:
        """Runs a request, optionally in a session. The response must have the type ``kind``."""
        return await self.operation(request, deadline_s, session).run(kind)

    def operation(
        self, request: messages.Request, deadline_s: float | None, session: Session | None = None
    ) -> _Operation:
        """Prepares a request, for a caller that chooses its node or needs to know which node answered."""
        given = self.deadline_s if deadline_s is None else deadline_s
        return _Operation(self, request, min(given, messages.DEADLINE_MAX_MS / 1000), session)

    async def ask_node[T](self, node: bytes, request: messages.Request, kind: type[T], is_poll: bool = False) -> T:
        """Asks this node, once. A poll of a watch skips a node that has forgotten owners, and replaces a silent connection."""
        connection = await self._reach(node, insists=True)
        if is_poll:
            await self._check_knows_members(connection)
        try:
            answer = await connection.ask(request, self.deadline_s)
        except (NotSent, Lost, TimeoutError) as error:
            if is_poll and isinstance(error, Silent):
                self.abandon(connection)
            raise ConnectError(f"{node.hex()}: no answer") from error
        if isinstance(answer, messages.Failed):
            raise answer.error
        if not isinstance(answer, kind):
            raise ProtocolError(f"unexpected type of response: {type(answer).__name__}")
        return answer

    async def close(self) -> None:
        """Closes all connections. Requests that wait for an answer fail at once. Later requests connect again."""
        home = self._loop_states.pop(asyncio.get_running_loop(), _LoopState())
        home.is_closed = True
        if home.following is not None:
            home.following.cancel()
        if home.learning is not None:
            home.learning.cancel()
        for search in home.searches:
            search.cancel()
        for link in home.links.values():
            if link.opening is not None:
                link.opening.cancel()
            if link.connection is not None:
                link.connection.give_up()

    async def fresh(self, wanted: bool, end: float) -> Topology:
        """The topology for routing a request. A stale or suspect one is still used, and refreshed in the background. With ``wanted``,
        waits for the refresh.
        """
        age = _now() - self._fetched_at
        may_refresh = age >= TOPOLOGY_PAUSE_S
        is_due = age >= TOPOLOGY_AGE_S or (self._is_provisional and age >= PROVISIONAL_AGE_S)
        if wanted and may_refresh:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(end - _now(), 0)):
                    await self._try_refresh()
        elif (is_due or (self._doubted and may_refresh)) and not self.home.asking.locked():
            self.home.learning = asyncio.create_task(self._try_refresh())
        return self.topology

    async def _try_refresh(self) -> None:
        """Fetches the topology. When that fails, the old one stays."""
        self._doubted = False
        with contextlib.suppress(KvorumError):
            await self.refresh()

    async def _fetch(self, connection: Connection, patience_s: float) -> Topology:
        patience_s += connection.round_trip_s
        told = await connection.ask(messages.GetTopology(), patience_s)
        # Routing needs no majority, because a stale list costs only a hop.
        local = messages.LocalList(messages.CatalogList.BUCKETS)
        has_catalog = connection.supports(local)
        listed = await connection.ask(local if has_catalog else messages.ListBuckets(), patience_s)
        for answer in (told, listed):
            if isinstance(answer, messages.Failed):
                raise answer.error
        if not isinstance(told, messages.TopologyDone) or not isinstance(listed, messages.Buckets):
            raise ProtocolError("no topology")
        return Topology(told, listed.buckets, has_catalog)

    async def _prefer_majority(self, known: Topology) -> Topology:
        """A node that is cut off from the majority may have outdated members, addresses and buckets. So this asks the members and
        seeds that it does not reach.

        A node from before the catalog does not notice that upgraded members have shut it out. So this then asks one of those.
        """
        reached = {node.id for node in known.nodes.values() if node.up}
        if not known.reaches_majority():
            members = [*known.nodes.values(), *(self._newest or known).nodes.values()]
            others = [*self._endpoints_of(members), *self._seeds]
            return await self._search(known, [other for other in others if other.node not in reached])
        if not known.has_catalog:
            peers = [known.nodes[node] for node in reached - {known.told_by} if not self._link(node).failure]
            return await self._search(known, self._endpoints_of(peers))
        return known

    def _endpoints_of(self, members: list[messages.TopologyNode]) -> list[Endpoint]:
        endpoints = []
        for member in members:
            with contextlib.suppress(ValueError):
                address = Endpoint.parse(member.client_address)
                endpoints.append(Endpoint(address.host, address.port, member.id, self._plain))
        return endpoints

    async def _search(self, known: Topology, endpoints: list[Endpoint]) -> Topology:
        """A better topology from one of these endpoints, or else ``known``. Waits only briefly, and continues in the background."""
        home = self.home
        search = asyncio.create_task(self._find_preferred(known, endpoints))
        home.searches.add(search)
        search.add_done_callback(home.searches.discard)
        await asyncio.wait([search], timeout=TOPOLOGY_PATIENCE_S)
        if search.done() and not search.cancelled():
            return search.result() or known

        def remember_late(_: object) -> None:
            if not search.cancelled() and not home.is_closed and (better := search.result()):
                self._remember(better)

        search.add_done_callback(remember_late)
        return known

    async def _find_preferred(self, known: Topology, endpoints: list[Endpoint]) -> Topology | None:
        """Asks all these endpoints at once, and returns the first topology that is better than ``known``."""
        try:
            return await self._first_topology([*dict.fromkeys(endpoints)], 0, lambda it: it.is_preferred_to(known))
        except ConnectError:
            return None

    def _remember(self, fresh: Topology) -> None:
        """Switches to this topology, unless the newest one rules it out."""
        newest = self._newest or fresh
        # A restarted ``kv dev`` is a new cluster at the old addresses.
        if self._plain and fresh.reaches_majority() and fresh.nodes.keys().isdisjoint(newest.nodes):
            newest = fresh
        self._is_provisional = fresh.version < newest.version or not fresh.reaches_majority()
        if newest.rules_out(fresh):
            fresh = newest
        self._newest = fresh if fresh.version >= newest.version else newest
        self._topology, self._fetched_at = fresh, _now()
        self._drop_former()

    def doubt(self) -> None:
        """Makes the next request refresh the topology. Called when a node is unreachable or cannot reach its peers."""
        self._doubted = True

    async def first_reachable(self, order: list[bytes], end: float, is_bulk: bool) -> Connection:
        """The connection to the first of these nodes that can be reached. A suspect connection comes last.

        :raises ConnectError: says why none can. It has a ``refusal`` only if that is final.
        """
        failures: list[ConnectError] = []
        suspect: Connection | None = None
        for node in order:
            try:
                async with asyncio.timeout(max(end - _now(), 0)):
                    connection = await self._reach(node, insists=False, is_bulk=is_bulk)
                    await self._check_knows_members(connection)
            except ConnectError as error:
                self._doubted = True
                if is_revoked(error):
                    raise ConnectError(str(error), error.refusal) from None
                failures.append(error)
            except TimeoutError:
                break
            else:
                if not connection.is_suspect:
                    return connection
                suspect = suspect or connection
        if suspect is not None:
            return suspect
        # A node with a new disk calls a valid token wrong.
        refusals = [error.refusal for error in failures if isinstance(error.refusal, Unauthenticated)]
        refusal = refusals[0] if 2 * len(refusals) > len(self.topology.nodes) else None
        raise ConnectError("no node could be reached: " + "; ".join(map(str, failures)), refusal)

    async def _check_knows_members(self, connection: Connection) -> None:
        """Refuses a node that has forgotten owners with its disk. It is asked only if its greeting has lacked one."""
        known = self.topology
        node = known.nodes.get(connection.node)
        if node is None or connection.knows_owners or known.has_first_layout():
            return
        if connection.members and not known.all_owners().issubset(connection.members):
            try:
                told = await connection.ask(messages.GetTopology(), CUT_OFF_PATIENCE_S)
            except (NotSent, Lost, TimeoutError) as error:
                if isinstance(error, Silent):
                    self.abandon(connection)
                raise ConnectError(f"{node.name}: no answer") from None
            if not isinstance(told, messages.TopologyDone) or known.is_forgotten_in(Topology(told, ())):
                raise ConnectError(f"{node.name}: it may have forgotten other members")
        connection.knows_owners = True

    async def _reach(self, node: bytes, insists: bool, is_bulk: bool = False) -> Connection:
        """The connection to a node. Unless ``insists`` is set, waits only briefly and lets it open in the background."""
        known = self._member(node)
        if known is None:
            raise ConnectError(f"{node.hex()}: no such node")
        link = self._link(node, is_bulk)
        if link.connection is not None and link.connection.is_open:
            return link.connection
        failure = None if insists else link.failure
        if failure is not None and (link.opening is not None or _now() < link.backoff_until):
            raise failure
        if link.opening is None:
            link.opening = asyncio.create_task(self._open(link, known))
        patience_s = None if insists else SILENCE_S if failure is None else SECOND_LOOK_S
        try:
            async with asyncio.timeout(patience_s):
                opened = await asyncio.shield(link.opening)
        except TimeoutError:
            opened = link.failure = failure or ConnectError(f"{known.client_address}: connecting is taking too long")
        if isinstance(opened, ConnectError):
            raise opened
        return opened

    async def _open(self, link: _Link, known: messages.TopologyNode) -> Connection | ConnectError:
        try:
            connection = await self._dial(known)
            if connection.node != known.id or connection.cluster != self._cluster:
                connection.give_up()
                raise ConnectError(f"{known.client_address}: another node answered")
            link.connection, link.failure = connection, None
            return connection
        except (ConnectError, ValueError, asyncio.CancelledError) as cause:
            # Closing the client cancels this task, not the requests that wait for it.
            error = (
                cause
                if isinstance(cause, ConnectError)
                else ConnectError(f"{known.client_address}: {cause or 'closed'}")
            )
            link.connection, link.failure, link.backoff_until = None, error, _now() + UNREACHABLE_REST_S
            return error
        finally:
            link.opening = None

    async def _dial(self, known: messages.TopologyNode) -> Connection:
        """A second connection first tries the address of the first. That may be a tunnel, and the only way to the node."""
        parsed = Endpoint.parse(known.client_address)
        advertised = (parsed.host, parsed.port)
        first = self._link(known.id).connection
        if first is not None and first.is_open and first.address != advertised:
            # A load balancer may lead to another node this time.
            with contextlib.suppress(ConnectError):
                tunnel = Endpoint(*first.address, known.id, self._plain)
                return await Connection.open(tunnel, self._identity, self._token)
        return await Connection.open(Endpoint(*advertised, known.id, self._plain), self._identity, self._token)

    def abandon(self, silent: Connection) -> None:
        """Closes a silent connection, fails its pending requests and starts the node's backoff. A newer connection is left alone."""
        link = next((link for link in self.home.links.values() if link.connection is silent), None)
        if link is None:
            return
        link.connection, link.backoff_until = None, _now() + UNREACHABLE_REST_S
        link.failure = ConnectError(f"{silent.node.hex()}: the node recently stopped responding")
        silent.give_up()
        self._doubted = True

    def _link(self, node: bytes, is_bulk: bool = False) -> _Link:
        return self.home.links.setdefault((node, is_bulk), _Link())

    def next_spread(self) -> int:
        """Advances the round-robin counter for requests that any node can serve."""
        self._spread += 1
        return self._spread


@dataclass(frozen=True)
class _Attempt:
    """An attempt without an answer."""

    connection: Connection
    at: float
    heard_before: int
    is_retry: bool

    @property
    def is_silent(self) -> bool:
        """Whether no byte has come over its connection since it began, ``SILENCE_S`` ago or longer, and none is leaving."""
        has_heard_nothing = _now() - self.at >= SILENCE_S and self.connection.heard == self.heard_before
        return has_heard_nothing and not self.connection.is_moving()


class _Operation:
    """One operation with all its attempts."""

    def __init__(self, cluster: Cluster, request: messages.Request, time_s: float, session: Session | None) -> None:
        options = getattr(request, "options", None)
        operation = os.urandom(16) if options is None else options.operation
        self._cluster = cluster
        self._home = cluster.home
        self._request = request
        self._session = session
        self._time_s = time_s
        self._begun = _now()
        self._is_bulk = isinstance(request, _BULK)
        self._hedging = cluster.bulk_hedging if self._is_bulk else cluster.hedging
        self._end = self._begun + time_s + (ON_THE_WAY_S if self._is_bulk else 0)
        self._has_operation_id = options is not None
        self._is_retry = bool(options and options.retry)
        self._attempts = Attempts(operation, isinstance(request, _WRITES), self._is_retry)
        self._in_flight: dict[asyncio.Task[messages.Response], _Attempt] = {}
        self._rounds = 0
        self._avoided: list[bytes] = []
        """Nodes to try last, the one that failed most recently at the end."""
        self._refresh = False
        self._knows_bucket = False
        self._has_met_other_rule = False
        self.node: bytes | None = None
        """The node to try first. After a success, the node that answered."""

    async def run[T](self, kind: type[T]) -> T:
        """Returns the response, which must have the type ``kind``."""
        next_at = await self._ask_next()
        # The caller gets this answer if no other node does better.
        failed_batch: tuple[T, RequestError] | None = None
        try:
            while next_at is not None or self._in_flight:
                ended = await self._first_to_end(next_at)
                if ended is None:
                    next_at = await self._ask_next()
                    continue
                attempt = self._in_flight.pop(ended)
                answer = self._outcome(ended, attempt.connection)
                batch_failure = _batch_failure(answer) or self._batch_refusal(answer)
                if batch_failure is not None and isinstance(answer, kind):
                    failed_batch, answer = (answer, batch_failure.error), batch_failure
                if isinstance(answer, kind):
                    self._hedging.note(_now() - attempt.at)
                    for other in self._in_flight.values():
                        if other.is_silent:
                            self._cluster.abandon(other.connection)
                    self.node = attempt.connection.node
                    return answer
                node = attempt.connection.node
                error = answer.error if isinstance(answer, messages.Failed) else None
                if error is not None and attempt.is_retry and _settles_retry(error):
                    error.operation_id = self._attempts.operation
                    raise error
                next_step = self._next(answer, node)
                if isinstance(error, StaleOperation) and self._attempts.retime(error, _now() - attempt.at):
                    next_at = _now()
                    continue
                if next_step is None and (isinstance(error, StaleOperation) or _settles_retry(error)):
                    # A first attempt is refused while its hedge may still succeed.
                    next_at = None
                    continue
                if next_step is None:
                    break
                self._avoided = [avoided for avoided in self._avoided if avoided != node]
                if next_step.elsewhere:
                    self._avoided.append(node)
                next_at = self._pause(next_step)
        finally:
            for task in self._in_flight:
                task.cancel()
        verdict = self._attempts.verdict()
        if failed_batch is not None and not self._attempts.in_doubt and _is_confirmed(failed_batch[1], verdict):
            return failed_batch[0]
        raise verdict

    async def _first_to_end(self, until: float | None) -> asyncio.Task[messages.Response] | None:
        """The first attempt that ends; ``None`` when it is time for another one."""
        left = None if until is None else max(until - _now(), 0)
        if not self._in_flight:
            await asyncio.sleep(left or 0)
            return None
        ended, _ = await asyncio.wait(self._in_flight, timeout=left, return_when=asyncio.FIRST_COMPLETED)
        return next(iter(ended), None)

    async def _ask_next(self) -> float | None:
        """Sends an attempt to the best node. Returns when to send the next one if there is no answer by then; ``None`` for never."""
        cluster, attempts = self._cluster, self._attempts
        if self._home.is_closed:
            return None
        topology = await cluster.fresh(self._refresh, self._end)
        if not topology.knows_bucket_of(self._request):
            topology = await cluster.fresh(True, self._end)
        self._knows_bucket = topology.knows_bucket_of(self._request)
        order = topology.order(self._request, attempts.first_coordinator or self.node, cluster.next_spread())
        order = [node for node in order if node not in attempts.in_flight and node not in self._avoided]
        order += [node for node in self._avoided if node not in attempts.in_flight]
        try:
            connection = await cluster.first_reachable(order, self._end, self._is_bulk)
        except ConnectError as error:
            if self._in_flight:
                return None
            self._rounds += 1
            next_step = attempts.unreachable(error)
            return self._pause(next_step) if error.refusal is None else None
        now = _now()
        left = self._end - now
        if left <= 0:
            return None
        another_at = now + self._hedging.delay_s
        if any(it.connection.link_may_delay(it.at, self._hedging.delay_s) for it in self._in_flight.values()):
            return another_at
        if self._in_flight:
            self._hedging.renew(now)
            if not self._hedging.spend():
                return another_at
        self._rounds += 1
        self._ask(connection, left / 2 if left > _WHOLE_BELOW_S else left)
        may_be_hedged = self._has_operation_id and _can_be_hedged(self._request, topology)
        return another_at if may_be_hedged and self._rounds < attempts.most else None

    def _ask(self, connection: Connection, window: float) -> None:
        request, is_retry = self._request, self._is_retry or self._attempts.in_doubt
        if self._has_operation_id:
            milliseconds = max(int(min(window, self._time_s) * 1000), 1)
            data = cast(messages.DataRequest, request)
            data = messages.with_options(data, milliseconds, is_retry, self._attempts.operation)
            request = data if self._session is None else messages.InSession(self._session.token, data)
        self._attempts.begin(connection.node)
        longest_s = self._end - _now() + (SLOW_READ_LONGEST_S if isinstance(self._request, _STREAMED_READS) else 0)
        asking = asyncio.create_task(connection.ask(request, window + ANSWER_GRACE_S, longest_s + ANSWER_GRACE_S))
        self._in_flight[asking] = _Attempt(connection, _now(), connection.heard, is_retry)

    def _outcome(
        self, ended: asyncio.Task[messages.Response], connection: Connection
    ) -> messages.Response | Again | None:
        """The answer to an attempt, or what to do without one."""
        node = connection.node
        try:
            answer = ended.result()
            if self._session is not None and isinstance(answer, messages.SessionDone):
                self._session.token, answer = answer.session, answer.response
            return self._named(answer, node)
        except NotSent:
            return self._attempts.silent(node, sent=False, timed_out=False)
        except Lost:
            return self._attempts.silent(node, sent=True, timed_out=False)
        except TimeoutError as error:
            if isinstance(error, Silent):
                self._cluster.abandon(connection)
            return self._attempts.silent(node, sent=True, timed_out=True)

    def _batch_refusal(self, answer: object) -> messages.Failed | None:
        """The failure of a batch whose puts a stale node may all have refused, so that it is retried too."""
        if self._has_met_other_rule or not isinstance(answer, messages.BatchPutDone):
            return None
        refused = [it for it in answer.outcomes if isinstance(it, messages.Failed) and _needs_other_rule(it.error)]
        return refused[0] if refused and len(refused) == len(answer.outcomes) else None

    def _named(self, answer: messages.Response, node: bytes) -> messages.Response:
        """Replaces the node id in an ``OldNode`` error with the node's name, which the connection does not know."""
        if (
            isinstance(answer, messages.Failed)
            and isinstance(answer.error, OldNode)
            and answer.error.node == node.hex()
        ):
            known = self._cluster.topology.nodes.get(node)
            return answer if known is None else messages.Failed(OldNode(known.name))
        return answer

    def _next(self, answer: messages.Response | Again | None, node: bytes) -> Again | None:
        if answer is None or isinstance(answer, Again):
            return answer
        if not isinstance(answer, messages.Failed):
            raise ProtocolError(f"unexpected type of response: {type(answer).__name__}")
        error = _of_attempt(answer.error)
        if isinstance(self._request, _TRANSFER_STEPS):
            self._allow_for_load(error)
        next_step = self._attempts.answered(node, answer.error)
        if isinstance(error, Unavailable | Stopping):
            # The node may have been removed from the cluster without knowing it.
            self._cluster.doubt()
        if isinstance(self._request, _PLACED) and _lacks_holders(error):
            return None
        if _needs_other_rule(error) and not self._has_met_other_rule:
            # A node that is cut off may know only a deleted bucket of this name. A fresh topology puts that node last.
            self._has_met_other_rule = True
            return Again(refresh=True)
        # If the topology lists the bucket, news of it has not reached this node yet.
        return Again(elsewhere=True) if isinstance(error, NoSuchBucket) and self._knows_bucket else next_step

    def _allow_for_load(self, error: RequestError) -> None:
        """Gives a request of a large transfer more attempts or more time when a node is busy."""
        if isinstance(error, Overloaded):
            self._end = max(self._end, min(_now() + ON_THE_WAY_S, self._begun + THROTTLED_LONGEST_S))
            self._attempts.most += 1
        elif isinstance(error, DeadlineExceeded):
            self._time_s = extended(self._time_s)

    def _pause(self, next_step: Again) -> float | None:
        """When the next attempt begins, if the deadline and the number of attempts allow one."""
        self._refresh = next_step.refresh
        at = _now() + pause_s(self._rounds, random.random(), next_step.at_least_s)
        may_ask = at < self._end and self._rounds < self._attempts.most and not self._home.is_closed
        return at if may_ask else None


def extended(deadline_s: float) -> float:
    """The longer deadline that a transfer uses after a timeout."""
    return min(deadline_s * DEADLINE_GROWTH, messages.DEADLINE_MAX_MS / 1000)


def is_revoked(error: KvorumError) -> bool:
    """Whether the credentials were revoked or have expired. Any one member's word is final, because no lost disk causes this."""
    refusal = error.refusal if isinstance(error, ConnectError) else error
    return isinstance(refusal, Unauthenticated) and refusal.reason in (AccessReason.REVOKED, AccessReason.EXPIRED)


def _of_attempt(error: RequestError) -> RequestError:
    """The error of one attempt, without the node's remark that an earlier one may have been applied."""
    return error.refusal if isinstance(error, EarlierAttemptUnknown) else error


def _batch_failure(answer: object) -> messages.Failed | None:
    """The failure of a batch in which every key was unavailable. Its node may be cut off, so the batch is retried."""
    if not isinstance(answer, messages.BatchGetDone | messages.BatchStateDone | messages.BatchPutDone):
        return None
    failed = [it for it in answer.outcomes if isinstance(it, messages.Failed)]
    unavailable = [it for it in failed if isinstance(_of_attempt(it.error), Unavailable)]
    return unavailable[0] if unavailable and len(unavailable) == len(answer.outcomes) else None


def _is_confirmed(of_items: RequestError, verdict: KvorumError) -> bool:
    """Whether the error of all items of a batch still holds after its retries. A final error from another node says more."""
    if _needs_other_rule(of_items):
        return _needs_other_rule(verdict)
    return verdict.retry is not None and not is_revoked(verdict)


def _can_be_hedged(request: messages.Request, topology: Topology) -> bool:
    """A hedged ``BeginUpload`` would start a second upload. The failed condition of a batch item would not cover the hedge."""
    if isinstance(request, messages.BatchPut):
        return topology.knows_bucket_of(request) and not topology.is_consensus(request.bucket)
    # A page of digests is slow even on a healthy node.
    return not isinstance(request, messages.BeginUpload | messages.ListDigests)


def _settles_retry(error: RequestError | None) -> bool:
    """Whether this reply to a retry proves that no attempt was or will be applied. Only ``consensus`` buckets send it unwrapped."""
    if isinstance(error, InvalidArgument):
        return error.argument == Argument.NOTHING_TO_DELETE
    return isinstance(error, ConditionFailed | NoSuchVersion | TooManyVersions | NeedsUpload | Locked)


def _needs_other_rule(error: Exception) -> bool:
    """Whether a bucket with another merge rule or N might take the request."""
    by_rule = (Argument.RULE, Argument.CONDITION, Argument.MAJORITY, Argument.VERSIONING, Argument.COPIES)
    return isinstance(error, InvalidArgument) and error.argument in by_rule


def _lacks_holders(error: RequestError) -> bool:
    """Whether too few fragment holders are available. Holders that are merely overloaded are retried."""
    if isinstance(error, Unavailable):
        return {holder.cause for holder in error.causes} != {OwnerCause.OVERLOADED}
    return isinstance(error, DiskFull)


# Errors after which another node may succeed. A coordinator that applied a write below W may be cut off from the other owners.
_BETTER_ELSEWHERE = (
    Unavailable, AppliedBelowW, OutcomeUnknown, Stopping, Uncovered, Overloaded, ClockSkew, SessionUnmet,
)  # fmt: skip


@dataclass(frozen=True)
class Again:
    """Try again."""

    at_least_s: float = 0.0
    refresh: bool = False
    """Fetch the topology first."""
    elsewhere: bool = False
    """Prefer any other node."""


class Attempts:
    """The attempts of one operation: section 9 of ``protocol/README.md``. It touches no socket and no clock.

    Once a write *may* have been applied, no later answer proves the opposite: "not applied" from a second coordinator is about the second
    attempt only. So the first doubt is kept, every later attempt is marked as a retry, and only a success ends the doubt. An attempt
    without an answer is in doubt, too; only its own answer can clear it.
    """

    def __init__(self, operation: bytes, is_write: bool, is_retry: bool) -> None:
        self.made = 0
        self.most = ATTEMPTS
        self.in_flight: set[bytes] = set()
        """Nodes that have not answered yet."""
        self.first_coordinator: bytes | None = None
        """The node that may have applied an earlier attempt."""
        self.operation = operation
        self._is_write = is_write
        self._is_retry = is_retry
        self._doubt: KvorumError | None = None
        self._last: KvorumError | None = None
        self._full: set[bytes] = set()
        """Nodes that refused because of a full disk."""

    @property
    def in_doubt(self) -> bool:
        """Whether an attempt may have been applied."""
        return self._is_write and (self._doubt is not None or bool(self.in_flight))

    def begin(self, node: bytes) -> None:
        """An attempt begins, at a node that has none in flight."""
        self.made += 1
        self.in_flight.add(node)

    def answered(self, node: bytes, error: RequestError) -> Again | None:
        """A node answered with an error. ``None``: give up."""
        self.in_flight.discard(node)
        # The client tracks earlier attempts itself, so use only the error of this attempt.
        error = _of_attempt(error)
        # A node that is cut off would blame the healthy ones.
        earlier = self._last
        if not (isinstance(earlier, Unavailable) and isinstance(error, Unavailable) and earlier.got > error.got):
            self._last = error
        if self._is_write and not error.not_applied:
            self._remember(node, error)
        if self._is_over:
            return None
        if isinstance(error, DiskFull) and node not in self._full:
            self._full.add(node)
            return Again(elsewhere=True) if len(self._full) < FULL_NODES else None
        advice = error.retry
        if advice is None:
            return None
        # If a fresh topology still prefers this node, then the node's own layout is stale.
        return Again(advice.after_ms / 1000, advice.refresh, advice.refresh or isinstance(error, _BETTER_ELSEWHERE))

    def retime(self, error: StaleOperation, took_s: float) -> bool:
        """Gives a stale operation a later time, if no attempt can have been applied. Returns whether to send it again."""
        if self.in_doubt or self._is_retry:
            return False
        # Other clients keep writing while the next attempt travels.
        lead_us = int(min(2 * took_s, LEAD_LONGEST_S) * 1_000_000)
        self.operation = messages.operation_at(self.operation, error.time_us + lead_us)
        self.most += 1
        return True

    def silent(self, node: bytes, sent: bool, timed_out: bool) -> Again | None:
        """There was no answer."""
        self.in_flight.discard(node)
        if not sent:
            self._last = ConnectError("the connection closed before the request was sent")
        elif self._is_write:
            self._remember(node, OutcomeUnknown(self.operation))
        else:
            self._last = NoAnswer("no answer before the deadline")
        # After a lost connection the same node may be tried again, after silence it is avoided.
        return None if self._is_over else Again(elsewhere=timed_out)

    @property
    def _is_over(self) -> bool:
        # Attempts in flight may still succeed.
        return self.made >= self.most and not self.in_flight

    def unreachable(self, error: KvorumError) -> Again:
        """No node could be reached. Nothing was sent."""
        self._last = error
        return Again(refresh=True)

    def verdict(self) -> KvorumError:
        """How the operation failed."""
        unanswered = OutcomeUnknown(self.operation) if self.in_doubt else None
        error = self._doubt or unanswered or self._last or ConnectError("no node could be reached before the deadline")
        if self._is_write and self._is_retry and error.not_applied:
            return of_retry(error, self.operation)
        error.operation_id = self.operation
        return error

    def _remember(self, node: bytes, error: KvorumError) -> None:
        # Keep the first uncertain outcome, except that the more informative AppliedBelowW replaces it.
        if self._doubt is None:
            self._doubt, self.first_coordinator = error, node
        elif isinstance(error, AppliedBelowW):
            self._doubt = error


def of_retry(error: KvorumError, operation: bytes) -> KvorumError:
    """Wraps the error of a retry, since an earlier call may have applied the operation."""
    told = EarlierAttemptUnknown(operation, error) if isinstance(error, RequestError) else OutcomeUnknown(operation)
    told.operation_id = operation
    return told


def pause_s(attempt: int, draw: float, at_least_s: float) -> float:
    """The pause before another attempt: doubling, with full jitter. ``draw`` is uniform in 0..1.

    >>> pause_s(1, 1.0, 0.0), pause_s(2, 0.5, 0.25), pause_s(30, 1.0, 0.0)
    (0.02, 0.27, 1.0)
    """
    bound = min(BACKOFF_FIRST_S * (1 << min(max(attempt - 1, 0), 16)), BACKOFF_LONGEST_S)
    return at_least_s + bound * draw


class Hedging:
    """Decides when to send an operation to a second node as well. Reads no clock.

    In an overloaded cluster all answers are slow, and hedging everything would double the load. So the delay grows with the slowest recent
    answers, up to a bound, and a budget allows a few hedges in a hundred operations.

    >>> hedging = Hedging()
    >>> hedging.note(1.0)
    >>> hedging.delay_s
    1.0
    >>> for _ in range(200): hedging.note(0.002)
    >>> hedging.delay_s
    0.3
    """

    def __init__(self, assumed_s: float = 0.0, longest_delay_s: float = HEDGE_DELAY_LONGEST_S) -> None:
        self._slowest_s = assumed_s
        self._longest_delay_s = longest_delay_s
        self._budget = HEDGES_SAVED * 100
        self._renewal_due_s = 0.0

    @property
    def delay_s(self) -> float:
        """How long an attempt may take before another node is asked as well."""
        return min(max(self._slowest_s * 3, SILENCE_S), self._longest_delay_s)

    def note(self, took_s: float) -> None:
        """Notes the time of a good answer."""
        self._slowest_s = max(took_s, self._slowest_s * (1 - 1 / 64))
        self._budget = min(self._budget + HEDGE_PERCENT, HEDGES_SAVED * 100)

    def renew(self, now_s: float) -> None:
        """Gives an empty budget one hedge now and then. If all operations wait for a silent node, no answer would earn one.

        >>> hedging = Hedging()
        >>> while hedging.spend(): pass
        >>> [hedging.renew(now_s) or hedging.spend() for now_s in (5.0, 5.5, 6.0)]
        [True, False, True]
        """
        if self._budget < 100 and now_s >= self._renewal_due_s:
            self._budget = 100
            self._renewal_due_s = now_s + HEDGE_DELAY_LONGEST_S

    def spend(self) -> bool:
        """Takes one hedge from the budget, if it allows one."""
        if self._budget < 100:
            return False
        self._budget -= 100
        return True


def _now() -> float:
    return asyncio.get_running_loop().time()
