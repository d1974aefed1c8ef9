"""Shared by the tests of backup, mirror and watch. They run with KV set to the binary and PYTHONPATH=client/s3/tests."""

import contextlib
import json
import os
import random
import shutil
import signal
import threading
import urllib.request
from compression import zstd

from harness import EVERYTHING, KV, MIB, Site, client, until

import kvorum
from kvorum.blake3 import hash16

SEED = int(os.environ.get("SEED", "1"))


class Cluster(Site):
    def doc(self, *words, **options):
        return json.loads(self.kv(*words, "--json", **options))

    def spawn(self, *words, **options):
        process = super().spawn(*words, **options)
        if "mirror" in words:
            # After SIGTERM, it would wait a minute for the nodes that the test has stopped.
            self.callback(process.kill)
        return process

    def connect(self, **options):
        return self.enter_context(kvorum.connect(*self.ready["endpoints"], deadline=30, **options))

    def export(self, *words):
        """The lines of an export, without its header."""
        return self.kv("export", *words).splitlines()[1:]

    def values(self, *words):
        found = {}
        for line in map(json.loads, self.export(*words)[:-1]):
            found.setdefault(line["key"], []).append(line["value"])
        return found

    def load(self, bucket, keys, value="v"):
        rows = "".join(f"{key},{value}\n" for key in keys)
        self.kv("import", "-b", bucket, "--existing", "replace", stdin=f"key,value\n{rows}".encode())

    def as_target(self, name="mirror"):
        """The options of a mirror to this cluster, with a new token."""
        (self.dir / f"{name}.token").write_bytes(self.kv("auth", "create", name, "--bucket", EVERYTHING))
        config = self.dir / f"{name}.toml"
        config.write_text(f'endpoints = {json.dumps(self.ready["endpoints"])}\ntoken_file = "{name}.token"\n')
        self.await_token(f"{name}.token")
        return "--to", config, "--state", f"{name}-state", "--timeout", "10s"

    def put_losable(self, *words):
        """Puts a large value. Returns its bytes, what the command has printed, and a function that destroys the value."""
        before, value = set(self.dir.glob("cluster/*/log/fragments/*")), os.urandom(2 * MIB)
        printed = self.kv("put", *words, stdin=value).decode().strip()
        files = set(self.dir.glob("cluster/*/log/fragments/*")) - before
        return value, printed, lambda: [file.unlink() for file in files]

    def history(self, key, bucket):
        """The values of a key's versions, the oldest first."""
        revisions = sorted(
            it["revision"] for it in self.doc("versions", "ls", key, "-b", bucket)["keys"][0]["versions"]
        )
        return [self.kv("get", key, "-b", bucket, "--revision", it) for it in revisions]

    def eventually(self, *words, exits=0):
        try:
            until(lambda: self.run(KV, *words, exits=None).returncode == exits)
        except AssertionError:
            # This failure shows what the command prints.
            self.kv(*words, exits=exits)

    def await_token(self, file, exits=0):
        for endpoint in self.ready["endpoints"]:
            self.eventually("bucket", "ls", "--endpoint", endpoint, "--token-file", file, exits=exits)

    def restart(self, name):
        super().restart(name)
        self.eventually("status")

    def start_node(self, name):
        until(lambda: self.has_ended(name))
        super().restart(name)

    def is_ready(self, name):
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{self.nodes[name]['admin_port']}/readyz", timeout=10).close()
        except OSError:
            return False
        return True

    def kill(self, names):
        for name in names:
            os.kill(self.nodes[name]["pid"], signal.SIGKILL)
        until(lambda: all(map(self.has_ended, names)))

    def wipe(self, name, metadata=False):
        directory = self.dir / "cluster" / name
        for data in "log", "index":
            shutil.rmtree(directory / data)
        if metadata:
            for file in *directory.glob("epoch*"), directory / "facts", directory / "STARTS":
                file.unlink()

    def replace_disks(self, names):
        self.kill(names)
        for name in names:
            self.wipe(name)
        for name in names:
            self.start_node(name)

    def corrupt_records(self, text):
        """Restarts all nodes with one byte changed in each record that contains this text."""
        for name, node in self.nodes.items():
            if not self.has_ended(name):
                os.kill(node["pid"], signal.SIGTERM)
        until(lambda: all(self.has_ended(name) for name in self.nodes))
        for file in self.dir.glob("cluster/*/log/**/*"):
            if file.is_file() and text in (content := file.read_bytes()):
                file.write_bytes(content.replace(text, bytes([text[0] ^ 1]) + text[1:]))
        for name in list(self.nodes):
            self.start_node(name)

    def s3(self, *options):
        return client(self.gateway(*options)["endpoint"], self.key)

    def aws(self, s3):
        """The environment for a repository in this S3 store."""
        return {
            "AWS_ENDPOINT_URL": s3.meta.endpoint_url,
            "AWS_ACCESS_KEY_ID": self.key["access_key"],
            "AWS_SECRET_ACCESS_KEY": self.key["secret_key"],
        }


def fill(site, s3):
    """Writes every kind of value."""
    dice = random.Random(SEED)
    for rule in ["counter", "set", "map", "lossy-lww", "consensus"]:
        site.kv("bucket", "create", rule, "--rule", rule)
    for command in [
        "put twins a --sibling",
        "put twins b --sibling",
        "put twins b --sibling",
        "put brief x --ttl 1h --tag year=2026 --content-type text/plain",
        "put gone x",
        "put /wA= x --base64-key",
        "counter add hits 5 -b counter",
        "set add tags a b -b set",
        "map set ada name Ada -b map",
        "put seen 1 -b lossy-lww",
        "put name ada -b consensus",
    ]:
        site.kv(*command.split())
    film = dice.randbytes(3 * MIB)
    site.kv("put", "film", stdin=film)
    site.kv("put", "same-film", stdin=film)

    s3.create_bucket(Bucket="photos")
    s3.put_bucket_tagging(Bucket="photos", Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
    s3.put_object(Bucket="photos", Key="cat", Body=b"before versioning")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    for size in [0, 700_000, 700_000, 2 * MIB]:
        s3.put_object(Bucket="photos", Key="cat", Body=dice.randbytes(size), Tagging="a=b")
    upload = {"Bucket": "photos", "Key": "dog"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    parts = [
        {"PartNumber": n, "ETag": s3.upload_part(**upload, PartNumber=n, Body=dice.randbytes(size))["ETag"]}
        for n, size in [(1, 5 * MIB), (2, 100)]
    ]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    s3.delete_object(Bucket="photos", Key="dog")


def change(site, s3):
    """Changes every kind of value that ``fill`` has written."""
    for command in [
        "put twins c --resolve",
        "put brief x",
        "delete gone",
        "put new x",
        "put film short",
        "counter add hits 2 -b counter",
        "set remove tags a -b set",
        "delete ada -b map",
        "put seen 2 -b lossy-lww",
        "put name ada -b consensus",
    ]:
        site.kv(*command.split())
    versions = s3.list_object_versions(Bucket="photos", Prefix="cat")["Versions"]
    s3.delete_object(Bucket="photos", Key="cat", VersionId=versions[1]["VersionId"])
    s3.delete_object_tagging(Bucket="photos", Key="cat", VersionId=versions[2]["VersionId"])
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Suspended"})
    s3.put_object(Bucket="photos", Key="cat", Body=b"the new null version")


def contents(site, s3):
    """Everything that a copy must preserve."""
    listed, history = s3.list_object_versions(Bucket="photos"), []
    for it in listed["Versions"] + listed["DeleteMarkers"]:
        history.append([it["Key"], it["VersionId"] == "null", it["IsLatest"], it["LastModified"], it.get("ETag")])
        if "ETag" in it:
            version = {"Bucket": "photos", "Key": it["Key"], "VersionId": it["VersionId"]}
            history.append([hash(s3.get_object(**version)["Body"].read()), s3.get_object_tagging(**version)["TagSet"]])
    lines = [line if len(line) < 500 else hash(line) for line in site.export()]
    return [
        *lines,
        *history,
        s3.get_bucket_tagging(Bucket="photos")["TagSet"],
        s3.get_bucket_versioning(Bucket="photos")["Status"],
    ]


class Writers(contextlib.AbstractContextManager):
    """Puts and deletes keys. Each key has one writer, whose n-th operation writes n, or deletes the key."""

    def __init__(self, site, keys=400, threads=4):
        self.bucket = site.connect().bucket(text=True)
        self.sent = {f"k{n}": [None] for n in range(keys)}
        self.acknowledged = dict.fromkeys(self.sent, 0)
        self.stop = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=[list(self.sent)[n::threads]]) for n in range(threads)]
        for thread in self.threads:
            thread.start()

    def write(self, keys):
        dice = random.Random(keys[0])
        while not self.stop.is_set():
            key = dice.choice(keys)
            number = len(self.sent[key])
            with contextlib.suppress(kvorum.KvorumError):
                read = self.bucket.get(key, strict=True)
                self.sent[key].append(None if read.values and dice.random() < 0.3 else str(number))
                if self.sent[key][number]:
                    self.bucket.put(key, str(number), context=read.context, strict=True)
                else:
                    self.bucket.delete(key, context=read.context, strict=True)
                self.acknowledged[key] = number

    def advance(self, operations=300):
        goal = sum(self.acknowledged.values()) + operations
        until(lambda: sum(self.acknowledged.values()) >= goal)

    def __exit__(self, *_):
        self.stop.set()
        for thread in self.threads:
            thread.join()


@contextlib.contextmanager
def paused(process, condition):
    """Stops a process as soon as the condition holds. It must not have ended by then."""
    while not condition():
        assert process.poll() is None
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def remove_field(file, name):
    """Makes a manifest like one of release 2c35ca4."""
    old_frame, checksum_header = file.read_bytes()[:-24], file.read_bytes()[-24:-16]
    manifest = json.loads(zstd.decompress(old_frame))
    del manifest[name]
    frame = zstd.compress(json.dumps(manifest).encode())
    file.write_bytes(frame + checksum_header + hash16(frame))
