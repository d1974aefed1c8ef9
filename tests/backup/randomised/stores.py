"""Reads and damages real clusters, in the terms of the model."""

import os
import signal
import urllib.error
import urllib.request
from dataclasses import replace
from types import SimpleNamespace

from harness import client, code, until
from model import SIBLINGS, Bucket, Version, content
from support import Cluster

import kvorum

PUBLIC = "http://acs.amazonaws.com/groups/global/AllUsers"


class Store(Cluster):
    """A cluster with S3 gateways, of which one node may be down."""

    def begin(self, nodes, gateways, planted):
        if planted:
            self.environment["KVORUM_PLANTED"] = planted
        self.cluster(nodes)
        self.client = self.connect()
        self.gateways = [self.open_gateway() for _ in range(gateways)]
        self.down = None
        return self

    def open_gateway(self):
        started = self.gateway("--public-acls")
        return SimpleNamespace(process=started["process"], s3=client(started["endpoint"], self.key))

    def bucket(self, name):
        return self.client.bucket(name)

    def read_key(self, name, key):
        bucket, key = self.bucket(name), key.encode()
        if name == SIBLINGS:
            return sorted(
                self.read_value(bucket, key, it) for it in bucket.get(key, any_size=True, strict=True).versions
            )
        versions = []
        for it in reversed(bucket.versions(key)):
            version = Version(0) if it.is_marker else self.read_value(bucket, key, bucket.get_version(key, it.revision))
            versions.append(replace(version, is_null=it.is_null))
        return versions

    def read_value(self, bucket, key, version):
        try:
            value = b"".join(bucket.pieces(key, version))
        except kvorum.errors.Damaged, kvorum.errors.Unavailable:
            # While a node is down, a lost value looks unavailable.
            return Version(version.size, is_lost=True)
        except kvorum.errors.NoAnswer:
            # A hung node is awaited until the deadline, so on a busy machine that answer comes too late.
            if not self.down or self.down[1] != signal.SIGSTOP:
                raise
            return Version(version.size, is_lost=True)
        assert value == content(version.size), "a value has bytes that were never written"
        return Version(version.size)

    def read_configuration(self, name):
        s3, found = self.gateways[0].s3, {}
        # After 15 seconds without its cluster, a gateway refuses requests until it has read the keys again.
        until(lambda: code(s3.list_buckets) != "ServiceUnavailable")
        if not code(s3.get_bucket_tagging, Bucket=name):
            found["tag"] = s3.get_bucket_tagging(Bucket=name)["TagSet"][0]["Value"]
        if not code(s3.get_bucket_lifecycle_configuration, Bucket=name):
            [rule] = s3.get_bucket_lifecycle_configuration(Bucket=name)["Rules"]
            found["lifecycle"] = rule["Filter"].get("Prefix", ""), rule["Expiration"]["Days"]
        if any(it["Grantee"].get("URI") == PUBLIC for it in s3.get_bucket_acl(Bucket=name)["Grants"]):
            found["public"] = True
        return found

    def read_buckets(self, keys):
        """All buckets without their S3 configuration. Listings omit keys that only have old versions, so ``keys`` are read too."""
        buckets = {}
        for listed in self.doc("bucket", "ls")["buckets"]:
            name = listed["name"]
            if name != "s3_state":
                buckets[name] = Bucket(listed["versioning"])
                for key in {*keys, *(it.key.decode() for it in self.bucket(name).keys(quorum=True))}:
                    buckets[name].set(key, self.read_key(name, key))
        return buckets

    def lose(self, size):
        """Removes the fragments of every upload of this value. Its first fragment begins with its first bytes."""
        files, start = list(self.dir.glob("cluster/*/log/fragments/*")), content(size)[:64]
        uploads = set()
        for file in files:
            try:
                if start in file.read_bytes():
                    uploads.add(tuple(file.name.split("-")[:2]))
            except FileNotFoundError:
                # It belonged to a replaced value.
                continue
        assert uploads, "the value has no first fragment"
        for file in files:
            if tuple(file.name.split("-")[:2]) in uploads:
                file.unlink(missing_ok=True)

    def stop_node(self, name, how):
        os.kill(self.nodes[name]["pid"], how)
        self.down = name, how
        # A stopped process would not handle the signal to exit. Callbacks run in reverse order, so this one precedes that signal.
        self.callback(self.thaw)

    def thaw(self):
        if self.down and self.down[1] == signal.SIGSTOP:
            os.kill(self.nodes[self.down[0]]["pid"], signal.SIGCONT)
            self.down = None

    def heal(self):
        """Brings the node that is down back. Clients reach it while it is stale."""
        self.thaw()
        if self.down:
            self.start_node(self.down[0])
            self.down = None

    def settle(self):
        """Waits until every node is up and has all that it should. Lost values keep a cluster from being healthy."""
        self.heal()

        def is_settled():
            status = self.doc("status", exits=None)
            return all(node["up"] and not node["believed_down_by"] for node in status.get("nodes", [{"up": False}]))

        until(is_settled)
        until(lambda: all(self.is_ready(name) for name in self.nodes))
        self.eventually("hints", "drain")

    def is_ready(self, name):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.nodes[name]['admin_port']}/readyz"):
                return True
        except urllib.error.URLError:
            return False
