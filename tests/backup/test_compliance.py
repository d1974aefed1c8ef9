"""Tries every S3 call and every `kv` command against versions in compliance mode, with the strongest credentials."""

import contextlib
import datetime
import itertools
import json
import os
import re
import subprocess

import botocore.exceptions
from botocore import xform_name
from deployment import Deployment
from harness import KV, MIB, client, code, until

BUCKET = "vault"
YEAR_MS = 366 * 86_400_000

# The commands that can write to a bucket, or change what its nodes do. KEY and REVISION name a protected version.
TRIED = {
    "put": ["KEY other -b vault", "KEY other -b vault --ttl 1s", "KEY other -b vault --if-revision REVISION"],
    "delete": ["KEY -b vault", "KEY -b vault --if-revision REVISION", "--prefix KEY -b vault --yes"],
    "lock": ["KEY -b vault -- true"],
    "conflicts resolve": ["KEY -b vault --value other"],
    "versions delete": ["KEY -b vault --revision REVISION", "KEY -b vault --revision REVISION --bypass-governance"],
    "versions retain": [
        f"KEY {retention} -b vault --revision REVISION --bypass-governance"
        for retention in ["none", "compliance:1s", "governance:9y"]
    ],
    "versions hold": ["KEY -b vault --revision REVISION --off"],
    "uploads abort": ["KEY -b vault"],
    "bucket create": ["vault --rule consensus"],
    "bucket set": ["vault --versioning suspended", "vault --ttl 1s", "vault --default-retention none"],
    "bucket delete": ["vault", "vault --force --yes"],
    "bucket quota": ["vault --versions 0", "vault --versions none"],
    "counter add": ["KEY 1 -b vault"],
    "set add": ["KEY a -b vault"],
    "set remove": ["KEY a -b vault"],
    "register set": ["KEY a -b vault"],
    "map set": ["KEY a b -b vault"],
    "map count": ["KEY a 1 -b vault"],
    "map add": ["KEY a b -b vault"],
    "map remove": ["KEY a b -b vault"],
    "map clear": ["KEY a -b vault"],
    "import": ["other.csv -b vault --existing replace"],
    "restore": [
        "other --bucket other --into vault --existing replace --delete",
        "other --bucket other --into vault --existing replace --delete --without-locks",
    ],
    "mirror": ["--endpoint SOURCE --to kvorum/config.toml --state state --once --overwrite"],
    "repair key": ["KEY -b vault"],
    "repair partition": ["0"],
}

# These only read, work on local files or clusters, or concern nodes, tokens and background work. The simulator covers layout changes.
NOT_TRIED = re.compile(
    r"(demo|dev|get|stat|ls|watch|export|status|stats|top|tombstones|diag|completions|man|version|repair node"
    r"|(backup|cluster|node|auth|cert|hints|tasks|ring|key|bench|sim|chaos) .*|.* (ls|show|get|usage))$"
)


class Operated(Deployment):
    """Its `kv` commands use the operator's certificate."""

    def start_node(self, name):
        words = KV, "node", "start", f"cluster/{name}", "--until-stdin-closes"
        self.processes[name] = self.spawn(*words, stdin=subprocess.PIPE)

    def set_clock(self, name, ahead_ms):
        faults = {"sync_us": 0, "is_full": False, "clock_ms": ahead_ms}
        self.processes[name].stdin.write(json.dumps(faults).encode() + b"\n")
        self.processes[name].stdin.flush()


def commands(site, *words):
    """All commands of `kv`, from its help."""
    listed = re.search(r"Commands:\n(.*?)\n\n", site.kv(*words, "--help").decode(), re.DOTALL)
    if not listed:
        return [" ".join(words)]
    names = re.findall(r"^  ([a-z][a-z-]+)  ", listed[1], re.MULTILINE)
    return [command for name in names if name != "help" for command in commands(site, *words, name)]


def key_coordinated_by(site, node):
    keys = (f"key{number}" for number in itertools.count())
    return next(
        it
        for it in keys
        if json.loads(site.kv("ring", "where", it, "-b", BUCKET, "--json"))["owners"][0]["name"] == node
    )


def sample(shape):
    """A value with the required members of one of botocore's shapes."""
    if shape.type_name == "structure":
        names = list(shape.members)[:1] if shape.is_tagged_union else shape.required_members
        return {name: sample(shape.members[name]) for name in names}
    if shape.type_name == "list":
        return [sample(shape.member)]
    if shape.type_name == "string":
        return (shape.enum or ["x" * shape.metadata.get("min", 1) or "x"])[0]
    return {"boolean": True, "blob": b"x", "timestamp": datetime.datetime.now(datetime.UTC)}.get(shape.type_name, 1)


def try_s3(s3, key, version_id):
    soon = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=5)
    expiry = {"Expiration": {"Days": 1}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    chosen = {
        "Bucket": BUCKET,
        "Key": key,
        "VersionId": version_id,
        "BypassGovernanceRetention": True,
        "CopySource": {"Bucket": BUCKET, "Key": key, "VersionId": version_id},
        "MetadataDirective": "REPLACE",
        "Delete": {"Objects": [{"Key": key, "VersionId": version_id}, {"Key": key}]},
        "Retention": {"Mode": "GOVERNANCE", "RetainUntilDate": soon},
        "LegalHold": {"Status": "OFF"},
        "VersioningConfiguration": {"Status": "Suspended"},
        "ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"},
        "LifecycleConfiguration": {"Rules": [{"Status": "Enabled", "Prefix": ""} | expiry]},
    }
    model = s3.meta.service_model
    for name in model.operation_names:
        shape = model.operation_model(name).input_shape
        arguments = sample(shape) | {member: value for member, value in chosen.items() if member in shape.members}
        with contextlib.suppress(botocore.exceptions.ClientError):
            getattr(s3, xform_name(name))(**arguments)
    version = {"Bucket": BUCKET, "Key": key, "VersionId": version_id, "BypassGovernanceRetention": True}
    for retention in [{}, {"Mode": "COMPLIANCE", "RetainUntilDate": soon}]:
        assert code(s3.put_object_retention, **version, Retention=retention) == "AccessDenied"
    assert code(s3.delete_object, **version) == "AccessDenied"


def try_kv(site, source, key, revision):
    for command, variants in TRIED.items():
        for variant in variants:
            words = variant.replace("KEY", key).replace("REVISION", revision)
            words = words.replace("SOURCE", source.ready["endpoints"][0])
            done = site.run(KV, *command.split(), *words.split(), exits=None)
            assert b"Usage:" not in done.stderr, done.stderr


def test_nothing_changes_a_version_in_compliance_mode(cluster):
    source = cluster(1)
    with Operated().deploy() as site:
        assert [it for it in commands(site) if it not in TRIED and not NOT_TRIED.match(it)] == []
        key = site.new_key("*:read,write,admin,unlock")
        s3 = client(site.gateway("--lifecycle-day", "1s")["endpoint"], key, inject_host_prefix=False)
        s3.create_bucket(Bucket=BUCKET)
        sizes = {"n3": 8, "n1": 2_000, "n2": 2 * MIB}
        values = {key_coordinated_by(site, node): os.urandom(size) for node, size in sizes.items()}
        (site.dir / "other.csv").write_text("key,value\n" + "".join(f"{name},other\n" for name in values))
        for place, bucket in [(site, "other"), (source, BUCKET)]:
            place.kv("bucket", "create", bucket, "--rule", "consensus", "--versioning", "enabled")
            place.kv("put", next(iter(values)), "other", "-b", bucket)
        site.kv("backup", "create", "other", "--bucket", "other")

        # One value is a null version, and n3 misses all locks.
        revisions = {}
        for name, value in values.items():
            revisions[name] = site.kv("put", name, "-b", BUCKET, "--tag", "year=2026", stdin=value).decode().strip()
            site.kv("bucket", "set", BUCKET, "--versioning", "enabled")
        site.stop_node("n3")
        site.kv("bucket", "set", BUCKET, "--object-lock")
        for name in values:
            site.kv("versions", "retain", name, "compliance:30d", "-b", BUCKET)
        ids = {it["Key"]: it["VersionId"] for it in s3.list_object_versions(Bucket=BUCKET)["Versions"]}

        def state():
            found = {}
            for name, version_id in ids.items():
                read = s3.get_object(Bucket=BUCKET, Key=name, VersionId=version_id)
                fields = "ETag", "LastModified", "Metadata", "ObjectLockMode", "ObjectLockRetainUntilDate"
                found[name] = [read[field] for field in fields]
                assert read["Body"].read() == values[name]
                assert site.kv("get", name, "-b", BUCKET, "--revision", revisions[name]) == values[name]
            return found

        before = state()
        site.start_node("n3")
        site.set_clock("n3", YEAR_MS)
        for name in values:
            try_s3(s3, name, ids[name])
            try_kv(site, source, name, revisions[name])
            assert state() == before
        until(lambda: b"ahead" in site.run(KV, "status", exits=None).stdout)

        # The last rule has removed all versions that are not protected.
        until(lambda: len(s3.list_object_versions(Bucket=BUCKET)["Versions"]) == len(values))
        assert state() == before
