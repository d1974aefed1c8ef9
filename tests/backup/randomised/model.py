"""What a cluster and a backup must hold. This file knows nothing of processes."""

import copy
import functools
import random
from dataclasses import dataclass, field, replace

MIB = 1 << 20

# A bucket's name decides its merge rule, so that any backup can be restored.
SIBLINGS = "default"


@functools.lru_cache(64)
def content(size):
    """Every put has a size of its own. So the size identifies a value, even one that cannot be read."""
    return random.Random(size).randbytes(size)


@dataclass(frozen=True, order=True)
class Version:
    size: int
    """0 for a delete marker."""
    is_null: bool = True
    is_lost: bool = False

    def __repr__(self):
        return f"{self.size or 'marker'}{'' if self.is_null else ' versioned'}{' lost' if self.is_lost else ''}"

    @property
    def is_large(self):
        return self.size > MIB

    def intact(self):
        return replace(self, is_lost=False)


@dataclass
class Bucket:
    versioning: str = "off"
    configuration: dict = field(default_factory=dict)
    """The S3 settings that are present."""
    keys: dict = field(default_factory=dict)
    """The versions of each key, the oldest first. Siblings are sorted."""
    generation: int = field(default=0, compare=False)

    def current(self, key):
        versions = self.keys.get(key)
        return versions[-1] if versions and versions[-1].size else None

    def set(self, key, versions):
        self.keys.pop(key, None)
        if versions:
            self.keys[key] = list(versions)

    def after_write(self, key, size):
        """A key's versions after a put, or with size 0 after a delete."""
        if self.versioning == "off":
            return [Version(size)] if size else []
        versions = self.keys.get(key, [])
        if self.versioning == "enabled":
            return [*versions, Version(size, is_null=False)]
        return [*(it for it in versions if not it.is_null), Version(size)]


def versions_of(buckets):
    """Each version with the names of its bucket and key."""
    return [
        (name, key, it) for name, bucket in buckets.items() for key, versions in bucket.keys.items() for it in versions
    ]


def lose(buckets, size):
    """All copies of a value in a cluster become unreadable."""
    for bucket in buckets.values():
        for key, versions in bucket.keys.items():
            bucket.keys[key] = [replace(it, is_lost=True) if it.size == size else it for it in versions]


@dataclass
class Backup:
    number: int
    is_full: bool
    buckets: dict
    left_out: set
    """The bucket, key and size of each value that it could not read."""
    follows_loss: bool = False
    """Since the previous backup, enough disks were replaced to lose a write."""

    def has(self, name, key, size):
        return any((name, key, size) == (bucket, at, it.size) for bucket, at, it in versions_of(self.buckets))

    def keys(self):
        return {(name, key) for name, key, _ in versions_of(self.buckets)}

    def keys_with_values(self):
        """Without those that have only delete markers."""
        return {(name, key) for name, key, it in versions_of(self.buckets) if it.size}


@dataclass
class Repository:
    backups: list = field(default_factory=list)
    """Those that are not pruned, the oldest first."""

    def chains(self):
        chains = []
        for backup in self.backups:
            if backup.is_full:
                chains.append([])
            chains[-1].append(backup)
        return chains

    def next_backup(self, cluster, is_full, reuses):
        """A lost value is in a backup only if its bytes are stored already, by the previous chain or for an intact version.

        Keys are stored in order. A key without any intact value keeps its previous state.
        """
        chain = self.chains()[-1] if self.backups and reuses else []
        stored = {(name, it.size) for backup in chain for name, _, it in versions_of(backup.buckets)}
        buckets, left_out = copy.deepcopy(cluster), set()
        for name, bucket in buckets.items():
            for key, versions in sorted(bucket.keys.items()):
                stored |= {(name, it.size) for it in versions if not it.is_lost}
                unread = [it for it in versions if it.is_lost and (name, it.size) not in stored]
                left_out |= {(name, key, it.size) for it in unread}
                previous = chain[-1].buckets.get(name, Bucket()).keys.get(key) if chain else None
                bucket.set(key, [it.intact() for it in versions if it not in unread] or previous)
        number = self.backups[-1].number + 1 if self.backups else 1
        return Backup(number, is_full or not 0 < len(chain) < 32, buckets, left_out)

    def looks_lost(self, backup, replaced_disks):
        """Whether this backup must be refused, because the cluster seems to have lost its data."""
        before, now = self.backups[-1].keys_with_values(), backup.keys_with_values()
        is_emptied = not before & now and len(before) >= max(10, 10 * len(now))
        return is_emptied or (replaced_disks >= 2 and len(before - now) * 2 > len(before))

    def must_stay(self, keep_full):
        """The backups that a prune must keep: the newest chains, and the last copy of each value that has been lost since."""
        numbers = {backup.number for chain in self.chains()[-keep_full:] for backup in chain}
        for value in self.backups[-1].left_out:
            for backup in reversed(self.backups):
                if backup.has(*value):
                    numbers.add(backup.number)
                if value not in backup.left_out:
                    break
        return numbers


def check_mirrored(source, before, after, is_same_source):
    """Checks one key of a mirror's target. Unless ``is_same_source``, the mirror may have copied other states since ``before``."""
    if not any(it.is_lost for it in source):
        assert after == source, "the copy differs from the source"
        return
    readable = {it.size for it in after if not it.is_lost}
    had = {it.size for it in before if not it.is_lost}
    assert {it.size for it in source if not it.is_lost} <= readable, "an intact value was not copied"
    assert {it.size for it in source if it.is_lost} & had <= readable, "the last copy of a lost value was removed"
    if is_same_source and had:
        assert readable, "the last readable value was removed"
