"""The audit log of nodes and gateways: every acknowledged change has its lines, and no line has a secret."""

import contextlib
import json
import re
import signal
import subprocess
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from deployment import Deployment
from harness import EVERYTHING, KV, client, code, until
from support import Cluster

from kvorum import errors


class Audited(Cluster):
    """One node whose log has the level ``error``, so that it has nothing but the audit log."""

    def start_audited(self):
        self.cluster(1)
        self.ready["process"].terminate()
        self.ready["process"].wait()
        words = "--plaintext-loopback", "--until-stdin-closes", "--log-level", "error", "--log-format", "json"
        self.node = self.spawn(KV, "node", "start", self.dir / "cluster/n1", *words, stdin=subprocess.PIPE)
        self.eventually("status")
        return self

    def text(self):
        return (self.dir / "log").read_text()

    def lines(self, **fields):
        lines = [json.loads(line) for line in self.text().split("\n")[:-1] if line.startswith("{")]
        return [it for it in lines if it.get("target") == "audit" and fields.items() <= it.items()]

    def change(self, **fields):
        """The last line of the only change that has these fields. It must have succeeded."""
        lines = self.lines(**fields)
        assert [line["outcome"] for line in lines] == ["started", "done"]
        assert lines[0]["id"] == lines[1]["id"]
        assert lines[1]["address"].startswith("127.0.0.1:")
        return lines[1]

    def quiet_s3(self, *options):
        self.endpoint = self.gateway("--log-level", "error", *options)["endpoint"]
        return client(self.endpoint, self.key)


@pytest.fixture
def audited():
    with Audited() as site:
        yield site.start_audited()


def versioned(s3, bucket="photos"):
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})


def test_a_node_logs_each_administrative_change_with_its_caller(audited):
    admin = audited.doc("auth", "create", "admin", "--bucket", EVERYTHING)
    assert "token " + admin["id"] + " (admin): *:read,write,admin" in audited.change(action="token create")["detail"]
    (audited.dir / "token").write_text(admin["token"])
    as_admin = {"caller": "token", "token": admin["id"], "token_name": "admin", "bucket": "notes"}

    def by_admin(*words, **options):
        return audited.kv(*words, "--token-file", "token", **options)

    by_admin("bucket", "create", "notes", "--rule", "consensus")
    audited.change(action="bucket create", **as_admin)
    by_admin("bucket", "set", "notes", "--versioning", "enabled")
    assert "versioning enabled" in audited.change(action="bucket set", **as_admin)["detail"]

    before = len(audited.lines())
    key = 'a"\noutcome="done"'
    revision = json.loads(by_admin("put", key, "planted-value", "-b", "notes", "--json"))["revision"]
    by_admin("get", key, "-b", "notes")
    for command in "status", "bucket ls", "auth ls", "tasks", "hints ls":
        audited.kv(*command.split())
    assert len(audited.lines()) == before

    by_admin("versions", "rm", key, "-b", "notes", "--revision", revision)
    audited.change(action="remove version", key=r"a\"\noutcome=\"done\"", detail=f"revision {revision}", **as_admin)
    by_admin("bucket", "delete", "notes", "--yes")
    audited.change(action="bucket delete", **as_admin)

    for verb in "pause", "resume":
        audited.kv("tasks", verb)
        audited.change(action="tasks", detail=f"{verb} all", caller="operator")
    (audited.dir / "secret").write_text("the passphrase of a test")
    audited.kv("backup", "create", "vault", "--passphrase-file", "secret", "--with-tokens")
    assert audited.lines(action="token export", outcome="done")
    audited.kv("auth", "revoke", "admin")
    audited.change(action="token revoke", detail="token " + admin["id"], caller="operator")
    secret_key = audited.new_key(EVERYTHING)["secret_key"]
    for secret in admin["token"].rsplit("_")[-1], secret_key, "planted-value":
        assert secret not in audited.text()


def test_a_node_logs_refusals_and_failures(audited):
    reader = audited.doc("auth", "create", "reader", "--bucket", "default:read")
    (audited.dir / "token").write_text(reader["token"])
    audited.kv("put", "greeting", "hello", "--token-file", "token", exits=5)
    [line] = audited.lines(action="put")
    assert (line["outcome"], line["token"], line["key"]) == ("refused", reader["id"], "greeting")
    audited.kv("bucket", "create", "other", "--token-file", "token", exits=5)
    assert [line["outcome"] for line in audited.lines(bucket="other")] == ["refused"]

    wrong = reader["token"][:-64] + "ab" * 32
    audited.kv("get", "greeting", exits=5, KVORUM_TOKEN=wrong)
    assert audited.lines(action="connect", outcome="refused", token=reader["id"])
    assert "ab" * 32 not in audited.text()

    audited.kv("bucket", "create", "twice")
    with pytest.raises(errors.BucketExists):
        audited.connect().create_bucket("twice")
    assert [line["outcome"] for line in audited.lines(bucket="twice")] == ["started", "done", "started", "failed"]


def test_a_gateway_logs_changes_and_removed_versions_with_the_s3_key(audited):
    s3 = audited.quiet_s3("--public-acls")
    by_key = {"caller": "token", "token": audited.key["access_key"], "token_name": "test", "bucket": "photos"}
    versioned(s3)
    s3.put_bucket_acl(Bucket="photos", ACL="public-read")
    version = s3.put_object(Bucket="photos", Key="cat", Body=b"x")["VersionId"]
    s3.put_object_acl(Bucket="photos", Key="cat", ACL="public-read")
    removed = s3.delete_object(Bucket="photos", Key="cat", VersionId=version)
    s3.delete_bucket(Bucket="photos")

    audited.change(action="CreateBucket", detail="private", **by_key)
    audited.change(action="PutBucketVersioning", detail="Enabled", **by_key)
    audited.change(action="DeleteBucket", **by_key)
    audited.change(action="PutBucketAcl", detail="public read", **by_key)
    audited.change(action="PutObjectAcl", key="cat", detail="public read", **by_key)
    line = audited.change(action="DeleteObject", key="cat", detail=f"version {version}", **by_key)
    assert line["id"] == removed["ResponseMetadata"]["RequestId"]
    assert not audited.lines(action="PutObject")
    for action in "remove version", "set acl":
        audited.change(action=action, bucket="photos", key="cat")
    assert any(line["key"].startswith("bucket/photos/") for line in audited.lines(action="put", bucket="s3_state"))


def test_a_gateway_logs_what_a_lifecycle_rule_removes(audited):
    s3 = audited.quiet_s3("--lifecycle-day", "1s")
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="cat", Body=b"x")
    rules = [{"Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 1}}]
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": rules})
    until(lambda: audited.lines(action="expire", outcome="done", caller="lifecycle", bucket="photos", key="cat"))


def test_a_gateway_logs_each_object_of_a_batch(audited, rule):
    def check():
        audited.quiet_s3().create_bucket(Bucket="photos")
        s3 = client(audited.endpoint, audited.new_key("photos/own/:write"))
        s3.delete_objects(Bucket="photos", Delete={"Objects": [{"Key": key} for key in ["own/a", "own/b", "foreign"]]})
        for key in "own/a", "own/b":
            audited.change(action="DeleteObjects", key=key)
        assert [line["outcome"] for line in audited.lines(key="foreign")] == ["refused"]

    rule(audited, "540-audit-lacks-objects", check)


def test_a_change_has_two_lines(audited, rule):
    def check():
        audited.quiet_s3().create_bucket(Bucket="photos")
        audited.change(action="CreateBucket")

    rule(audited, "539-audit-only-afterwards", check)


def test_a_change_is_logged_while_the_cluster_has_not_answered(audited):
    s3 = audited.quiet_s3()
    s3.create_bucket(Bucket="photos")
    audited.node.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(1) as pool:
        deletion = pool.submit(s3.delete_bucket, Bucket="photos")
        until(lambda: audited.lines(action="DeleteBucket", outcome="started"))
        audited.node.send_signal(signal.SIGCONT)
        deletion.result()
    audited.change(action="DeleteBucket")


def get_status(url):
    try:
        with urllib.request.urlopen(url) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        with contextlib.closing(error):
            return error.code


def test_a_gateway_logs_refusals_without_their_signatures(audited, rule):
    def check():
        audited.quiet_s3().create_bucket(Bucket="photos")
        key = audited.new_key("photos:read")
        s3 = client(audited.endpoint, key)
        assert code(s3.delete_bucket, Bucket="photos") == "AccessDenied"
        [line] = audited.lines(action="DeleteBucket")
        assert (line["outcome"], line["token"], line["error"]) == ("refused", key["access_key"], "AccessDenied")

        url = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "cat"})
        assert get_status(url.replace("/cat", "/dog")) == 403
        assert audited.lines(caller="anonymous", token=key["access_key"], error="SignatureDoesNotMatch")
        assert get_status(url.replace("?", "%3F")) == 403
        assert re.search("Signature=([0-9a-f]{64})", url)[1] not in audited.text()

    rule(audited, "538-audit-has-query", check)


def test_a_restore_that_replaces_a_null_version_is_logged(audited):
    s3 = audited.quiet_s3()
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="cat", Body=b"old")
    versioned(s3)
    s3.put_object(Bucket="photos", Key="cat", Body=b"second")
    audited.kv("backup", "create", "backups")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Suspended"})
    s3.put_object(Bucket="photos", Key="cat", Body=b"the new null version")
    versioned(s3)
    audited.kv("restore", "backups", "--existing", "replace")
    assert audited.lines(action="replace null version", key="cat", outcome="done")


def test_a_refusal_has_a_short_line(audited):
    audited.quiet_s3()
    assert get_status(f"{audited.endpoint}/default/{'k' * 1000}") == 403
    token = audited.kv("auth", "create", "reader", "--bucket", "default:read").decode().strip()
    with pytest.raises(errors.Forbidden):
        audited.connect(token=token).bucket().put(bytes(4096), b"x")
    lengths = [len(json.dumps(line)) for line in audited.lines(outcome="refused")]
    assert len(lengths) == 2
    assert max(lengths) < 1000


def test_refusals_beyond_the_limit_are_counted(audited):
    (audited.dir / "token").write_bytes(audited.kv("auth", "create", "reader", "--bucket", "default:read"))
    bucket = audited.connect(token=(audited.dir / "token").read_text().strip()).bucket()

    def put(_):
        with pytest.raises(errors.Forbidden):
            bucket.put(b"key", b"x")

    def counted():
        return sum(line["count"] for line in audited.lines(action="not logged"))

    sent = 0
    # A slow machine may stay below the limit for a while.
    while not counted():
        assert sent < 50_000
        with ThreadPoolExecutor(8) as pool:
            sent += len(list(pool.map(put, range(500))))
    until(lambda: len(audited.lines(action="put", outcome="refused")) + counted() == sent)


def test_a_node_names_the_certificate_of_an_operator_and_logs_its_refusal():
    with Deployment(nodes=1) as site:
        site.deploy()
        site.kv("cert", "create", "cluster/alice", "--ca", "cluster/authority")
        printed = site.run("openssl", "x509", "-noout", "-serial", "-in", "cluster/alice/client.pem").stdout
        serial = printed.decode().strip().removeprefix("serial=")
        as_alice = "--config", "cluster/alice/config.toml"
        site.kv("bucket", "create", "notes", *as_alice)
        site.kv("cert", "revoke", "cluster/alice", "--ca", "cluster/authority")
        site.kv("bucket", "ls", *as_alice, exits=5)

        def has_line(*parts):
            return any(all(part in line for part in parts) for line in (site.dir / "log").read_text().splitlines())

        assert has_line('outcome="done" action="bucket create"', f'caller="operator" certificate="{serial}"')
        assert has_line(f'outcome="done" action="certificate revoke" detail="{serial}"')
        until(lambda: has_line('outcome="refused" action="connect"'))
