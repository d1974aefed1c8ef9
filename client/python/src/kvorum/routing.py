"""Routing by consistent hashing and preference lists: section 12 of ``protocol/README.md``.

Nodes forward misrouted requests, so a stale topology costs a hop but never causes a wrong result.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import msgpack

from kvorum import messages
from kvorum.blake3 import hash16

_FORMAT = 1


_FOR_A_KEY = (messages.GetVersions, messages.EditVersion,
    messages.Put, messages.Get, messages.GetState, messages.Delete, messages.Update,
    messages.BeginUpload, messages.GetUploadedParts, messages.FinishUpload,
)  # fmt: skip
"""The requests that are routed by key."""


@dataclass(frozen=True)
class Place:
    """Where one key is stored."""

    hash: bytes
    partition: int
    owners: tuple[bytes, ...]
    """Node ids, in the order in which they coordinate."""
    fallbacks: tuple[bytes, ...]


@dataclass(frozen=True)
class _Table:
    owners: int
    width: int
    cells: bytes


class Layout:
    """The owners of each partition, in each replication class."""

    def __init__(self, body: bytes) -> None:
        form, _lineage, _version, self.partitions, members, tables = msgpack.unpackb(body)[:6]
        if form != _FORMAT:
            raise ValueError(f"a layout of format {form}")
        self.members: list[bytes] = [member[0] for member in members]
        self._tables: dict[int, _Table] = {}
        for (class_id, n, *_), cells, *_ in tables:
            owners, width = min(n, len(members)), min(2 * n, len(members))
            if len(cells) != self.partitions * width * 2:
                raise ValueError(f"the table of class {class_id} has the wrong length")
            self._tables[class_id] = _Table(owners, width, cells)

    def place(self, bucket: str, key: bytes, class_id: int) -> Place | None:
        """Where a key of a bucket of this class is stored; ``None`` when the layout has no such class."""
        table = self._tables.get(class_id)
        if table is None:
            return None
        name = bucket.encode("ascii")
        digest = hash16(bytes([len(name)]) + name + key)
        partition = int.from_bytes(digest) >> (128 - (self.partitions.bit_length() - 1))
        nodes = self._preference_list(table, partition)
        return Place(digest, partition, tuple(nodes[: table.owners]), tuple(nodes[table.owners :]))

    def owners_of_partitions(self, class_id: int) -> Iterator[list[bytes]]:
        """The owners of each partition; none when the layout has no such class."""
        if table := self._tables.get(class_id):
            for partition in range(self.partitions):
                yield self._preference_list(table, partition)[: table.owners]

    def _preference_list(self, table: _Table, partition: int) -> list[bytes]:
        start = partition * table.width * 2
        cells = table.cells[start : start + table.width * 2]
        return [self.members[int.from_bytes(cells[at : at + 2])] for at in range(0, len(cells), 2)]


def _plain(bucket: str) -> str:
    """A bucket's name without its generation."""
    return bucket.partition("#")[0]


class Topology:
    """The cluster as one node knew it a moment ago: nodes, layout, buckets."""

    def __init__(
        self, told: messages.TopologyDone, buckets: Iterable[messages.BucketDescription], has_catalog: bool = True
    ) -> None:
        self.cluster: str = told.cluster_name
        self.told_by: bytes = told.node
        """The node whose view this is."""
        self.has_catalog = has_catalog
        """Whether that node's release has the catalog."""
        self.version: tuple[int, int] = (told.layout_name.lineage, told.layout_name.version)
        """The layout's generation and version. Newer layouts compare greater."""
        self.nodes: dict[bytes, messages.TopologyNode] = {node.id: node for node in told.nodes}
        self.buckets: dict[str, messages.BucketSettings] = {bucket.name: bucket.settings for bucket in buckets}
        try:
            self.layout: Layout | None = Layout(told.layout)
        except Exception:  # noqa: BLE001
            # A layout of a later version. Any node can be asked: it forwards requests.
            self.layout = None

    def place(self, bucket: str, key: bytes) -> Place | None:
        """Where a key is stored; ``None`` when the bucket or the layout is not known."""
        bucket = _plain(bucket)
        settings = self.buckets.get(bucket)
        if settings is None or self.layout is None:
            return None
        return self.layout.place(bucket, key, settings.replication_class)

    def lacks_write_quorum(self, bucket: str, absent: frozenset[bytes]) -> bool:
        """Whether some keys of a bucket have neither W owners nor a majority besides the ``absent`` ones."""
        settings = self.buckets.get(_plain(bucket))
        if settings is None or self.layout is None or not absent:
            return False
        for owners in self.layout.owners_of_partitions(settings.replication_class):
            majority = len(owners) // 2 + 1
            if sum(owner not in absent for owner in owners) < min(settings.w or majority, majority):
                return True
        return False

    def knows_bucket_of(self, request: Any) -> bool:
        """Whether the topology lists the bucket of a request. One that it does not list may be newer than the topology."""
        bucket = getattr(request, "bucket", None)
        return not isinstance(bucket, str) or _plain(bucket) in self.buckets

    def all_owners(self) -> set[bytes]:
        """The members that own partitions, or all if the layout cannot be read."""
        return set(self.nodes if self.layout is None else self.layout.members)

    def is_forgotten_in(self, other: Topology) -> bool:
        """Whether ``other`` is from an initial member that has forgotten later owners with its disk."""
        return other.has_first_layout() and not self.has_first_layout() and not self.all_owners().issubset(other.nodes)

    def rules_out(self, other: Topology) -> bool:
        """Whether ``other`` must not take the place of this topology: its node was removed, or has forgotten owners."""
        # A node that is declared lost leaves the members before the layout changes. A new member reaches a majority.
        is_stale = other.version < self.version or (other.version == self.version and not other.reaches_majority())
        return is_stale and (other.told_by not in self.nodes or self.is_forgotten_in(other))

    def is_preferred_to(self, other: Topology) -> bool:
        """Whether to use this topology instead of one that is in doubt."""
        if self.version > other.version:
            return self.reaches_majority() or other.has_first_layout() or other.told_by not in self.nodes
        knows_more = not other.reaches_majority() or (self.has_catalog and not other.has_catalog)
        return self.version == other.version and self.reaches_majority() and knows_more

    def has_first_layout(self) -> bool:
        """Whether the layout is the one with which the cluster was created."""
        _, version = self.version
        return version == 1

    def reaches_majority(self) -> bool:
        """Whether the node that gave this topology reaches most of the members."""
        return 2 * sum(node.up for node in self.nodes.values()) > len(self.nodes)

    def inline_bytes(self, bucket: str) -> int | None:
        """The length above which a bucket's values are erasure-coded, if it has its own."""
        settings = self.buckets.get(_plain(bucket))
        return settings.inline_bytes if settings else None

    def is_consensus(self, bucket: str) -> bool:
        """Whether a bucket has the rule ``consensus``, so that its values have revisions."""
        settings = self.buckets.get(_plain(bucket))
        return settings is not None and settings.rule == messages.MergeRule.CONSENSUS

    def order(self, request: Any, first: bytes | None, spread: int) -> list[bytes]:
        """All nodes, in the order in which a request should try them.

        ``first`` may have applied an earlier attempt, so it is tried first. ``spread`` rotates the nodes outside the preference list.
        All requests for one part of a large value go to the same node, and different parts to different nodes.
        """
        order: list[bytes] = [] if first is None else [first]
        if isinstance(request, _FOR_A_KEY):
            place = self.place(request.bucket, request.key)
            if place is not None:
                preferred = place.owners + place.fallbacks
                order += [node for node in preferred if self._is_up(node)]
                order += preferred
        everyone = list(self.nodes)
        part = _part_of(request)
        shift = (spread if part is None else part) % max(len(everyone), 1)
        shifted = everyone[shift:] + everyone[:shift]
        order += [node for node in shifted if self._is_up(node)]
        order += shifted
        return [node for node in dict.fromkeys(order) if node in self.nodes]

    def _is_up(self, node: bytes) -> bool:
        known = self.nodes.get(node)
        return known is not None and known.up


def _part_of(request: Any) -> int | None:
    """A routing number shared by all requests for the same part of a large value."""
    match request:
        case messages.PlacePart(upload=upload, number=number):
            return upload + number
        case messages.PutPiece(upload=upload, place=place) | messages.SealPart(upload=upload, place=place):
            return upload + place.number
        case messages.GetRange(part=part):
            return part.id
    return None
