"""A node's view of the cluster, which its proxy writes into greetings and topologies in place of the true one."""

from dataclasses import dataclass

import frames
import msgpack
from frames import Frame

_ENVELOPE = 2
"""The tag and the request id, which precede a frame's fields."""


@dataclass(frozen=True)
class View:
    """The members that a node knows, and the version of their layout."""

    version: int
    members: tuple[bytes, ...]
    is_cut_off: bool = False
    """It reaches no other member."""
    others_at: str | None = None
    """The outdated address that it has for all other members."""

    def rewrite_welcome(self, frame: Frame) -> None:
        """Changes a greeting in place."""
        frame[_ENVELOPE + frames.position("Welcome", "members")] = sorted(self.members)

    def rewrite_topology(self, frame: Frame) -> None:
        """Changes a topology in place."""
        told = frames.message("Response", frame)
        told["nodes"][:] = [node for node in told["nodes"] if frames.struct("Node", node)["id"] in self.members]
        for node in told["nodes"]:
            is_other = frames.struct("Node", node)["id"] != told["node"]
            node[frames.position("Node", "up")] = not (is_other and self.is_cut_off)
            if is_other and self.others_at:
                node[frames.position("Node", "client_address")] = self.others_at
        told["layout_name"][frames.position("LayoutLabel", "version")] = self.version
        frame[_ENVELOPE + frames.position("TopologyDone", "layout")] = self._layout(told["layout"])

    def _layout(self, real: bytes) -> bytes:
        """A layout with the real one's classes, in which the members take turns as the first owner."""
        form, lineage, _, partitions, members, classes = msgpack.unpackb(real)
        members = [member for member in members if member[0] in self.members]
        tables = []
        for (class_id, n), _ in classes:
            width = min(2 * n, len(members))
            cells = [(partition + place) % len(members) for partition in range(partitions) for place in range(width)]
            tables.append([[class_id, n], b"".join(cell.to_bytes(2) for cell in cells)])
        return bytes(msgpack.packb([form, lineage, self.version, partitions, members, tables]))
