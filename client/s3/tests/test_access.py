"""Grants, anonymous access, and the gateway's own certificate."""

import contextlib
import http.client
import itertools
import json
import os
import random
import signal
import socket

import botocore
import pytest
from harness import EVERYTHING, KV, Site, client, code, until

import kvorum


def unsigned(site, s3):
    return client(s3.meta.endpoint_url, site.key, signature_version=botocore.UNSIGNED)


def owner(site, bucket, key):
    return json.loads(site.kv("ring", "where", key, "-b", bucket, "--json"))["owners"][0]["name"]


def test_an_s3_key_reaches_only_its_prefix_until_it_is_revoked(site, s3, gateway, bucket, at):
    s3.put_object(**at, Body=b"secret")
    key = site.new_key(f"{bucket}/own/:read,write")
    limited, own = client(gateway["endpoint"], key), at | {"Key": "own/a"}
    limited.put_object(**own)
    assert limited.list_objects_v2(Bucket=bucket, Prefix="own/")["KeyCount"] == 1
    assert [it["Name"] for it in limited.list_buckets()["Buckets"]] == [bucket]
    assert {
        *(
            code(call, **at)
            for call in (limited.get_object, limited.put_object, limited.delete_object, limited.create_multipart_upload)
        ),
        code(limited.copy_object, **own, CopySource=at),
        code(limited.list_objects, Bucket=bucket, Prefix="own"),
        code(limited.delete_bucket, Bucket=bucket),
        limited.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "key"}]})["Errors"][0]["Code"],
    } == {"AccessDenied"}
    assert key["secret_key"].encode() not in site.kv("auth", "ls", "--json")
    site.kv("auth", "revoke", key["id"])
    until(lambda: code(limited.get_object, **own) == "InvalidAccessKeyId")


def test_without_a_majority_a_gateway_serves_its_keys_and_learns_of_revocations():
    with Site() as site:
        site.cluster(3)
        site.kv("bucket", "create", "files", "--n", 1)
        on_n1 = next(str(number) for number in itertools.count() if owner(site, "files", number) == "n1")
        key = site.new_key("files:read,write")
        endpoint, at = site.gateway()["endpoint"], {"Bucket": "files", "Key": on_n1}
        s3 = client(endpoint, key)
        s3.put_object(**at)
        site.environment["KVORUM_ENDPOINTS"] = site.ready["endpoints"][0]
        site.kv("auth", "ls")
        for name in "n2", "n3":
            os.kill(site.nodes[name]["pid"], signal.SIGKILL)

        unknown = client(endpoint, {"access_key": "0" * 16, "secret_key": "secret"})
        assert code(unknown.get_object, **at) == "ServiceUnavailable"
        until(lambda: code(s3.put_object, **at) is None)
        site.kv("auth", "revoke", key["id"])
        until(lambda: code(s3.put_object, **at) == "InvalidAccessKeyId")


def test_a_native_token_reaches_only_its_prefix(site, bucket):
    token = site.kv("auth", "create", "native", "--bucket", f"{bucket}/own/:read,write").decode().strip()
    with kvorum.connect(*site.ready["endpoints"], token=token) as native:
        keys = native.bucket(bucket)
        keys.put(b"own/a", bytes(2 << 20))
        assert [item.key for item in keys.keys(b"own/")] == [b"own/a"]
        for call, argument in [
            (keys.get, b"a"),
            (keys.page, b"own"),
            (keys.get_batch, [b"own/a", b"a"]),
            (native.delete_bucket, bucket),
        ]:
            with pytest.raises(kvorum.errors.Forbidden):
                call(argument)


def test_public_acls_count_only_where_the_operator_allows_them(site, s3, other, bucket, at):
    assert code(other.put_object, **at, ACL="public-read") == "AccessDenied"
    s3.put_object(**at, ACL="public-read")
    assert [code(unsigned(site, via).get_object, **at) for via in (s3, other)] == [None, "AccessDenied"]
    public_grants = {"Grants": s3.get_object_acl(**at)["Grants"]}
    assert code(s3.put_object_acl, **at, ACL="private", AccessControlPolicy=public_grants) == "InvalidRequest"
    assert code(s3.put_object_acl, **at) == code(s3.put_bucket_acl, Bucket=bucket) == "MissingSecurityHeader"
    assert code(s3.put_object_acl, **at, AccessControlPolicy={"Owner": {"ID": "kvorum"}}) == "MalformedACLError"
    s3.put_object_acl(**at, ACL="private")
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    anyone = unsigned(site, s3)
    assert [code(anyone.list_objects, Bucket=bucket), code(anyone.put_object, **at), code(anyone.get_object, **at)] == [
        None,
        None,
        "AccessDenied",
    ]
    assert code(anyone.put_object_acl, **at, ACL="public-read") == "AccessDenied"
    site.kv("auth", "create", "web", "--anonymous", "--bucket", f"{bucket}/ke:read")
    until(lambda: code(unsigned(site, other).get_object, **at) is None)


def free_ports():
    """The first of a node's three ports, or None. They are below the range that outgoing connections use."""
    first = random.randrange(8_000, 9_990)
    with contextlib.suppress(OSError):
        for port in range(first, first + 3):
            socket.create_server(("127.0.0.1", port)).close()
        return first


def test_a_gateways_certificate_serves_objects_and_cannot_change_the_cluster():
    with Site() as site:
        site.kv("cluster", "init", "--out", "c", "--node", f"n1=127.0.0.1:{until(free_ports)}")
        site.spawn(KV, "node", "start", "c/n1")
        operator, own = ("--config", "c/client/config.toml"), ("--config", "c/gateway/config.toml")
        until(lambda: site.run(KV, "status", *operator, exits=None).returncode == 0)
        site.kv("cert", "create", "c/gateway", "--ca", "c/authority", "--for", "gateway")
        file = site.kv("auth", "create", "all", "--s3", "--bucket", EVERYTHING, *operator).decode()
        access_key, secret_key = (line.split("=")[1] for line in file.splitlines())
        s3 = client(site.gateway(*own)["endpoint"], {"access_key": access_key, "secret_key": secret_key})
        s3.create_bucket(Bucket="photos")
        s3.put_object(Bucket="photos", Key="a", Body=bytes(2 << 20))
        for command in [
            f"auth create more --bucket {EVERYTHING}",
            "auth revoke all",
            "cluster leave n1 --yes",
            "tasks pause",
        ]:
            site.kv(*command.split(), *own, exits=5)


def test_the_public_uses_only_its_own_uploads(site, s3, bucket, at):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    anyone = unsigned(site, s3)
    for initiator, expected in (s3, "AccessDenied"), (anyone, None):
        upload = at | {"UploadId": initiator.create_multipart_upload(**at)["UploadId"]}
        assert len(s3.list_multipart_uploads(Bucket=bucket)["Uploads"]) == (1 if expected else 2)
        assert len(anyone.list_multipart_uploads(Bucket=bucket).get("Uploads", [])) == (0 if expected else 1)
        assert code(anyone.upload_part, **upload, PartNumber=1, Body=b"") == expected
        assert code(anyone.list_parts, **upload) == expected
        assert code(anyone.abort_multipart_upload, **upload) == expected


def test_a_key_with_only_the_rights_of_the_public_keeps_its_upload_to_itself(site, s3, bucket, at):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    guest = client(s3.meta.endpoint_url, site.new_key("elsewhere:read"))
    until(lambda: code(guest.list_objects, Bucket=bucket) is None)
    upload = at | {"UploadId": guest.create_multipart_upload(**at)["UploadId"]}
    assert code(unsigned(site, s3).abort_multipart_upload, **upload) == "AccessDenied"
    assert len(guest.list_multipart_uploads(Bucket=bucket)["Uploads"]) == 1
    guest.abort_multipart_upload(**upload)


def test_the_public_gets_no_old_version(site, s3, bucket, at):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    old, current = (s3.put_object(**at, ACL="public-read")["VersionId"] for _ in range(2))
    site.kv("auth", "create", "web", "--anonymous", "--bucket", f"{bucket}:read,write")
    anyone = unsigned(site, s3)
    until(lambda: code(anyone.list_objects, Bucket=bucket) is None)
    assert code(anyone.get_object, **at, VersionId=current) is None
    calls = anyone.get_object, anyone.get_object_tagging, anyone.delete_object
    assert {code(call, **at, VersionId=old) for call in calls} == {"AccessDenied"}
    assert code(anyone.list_object_versions, Bucket=bucket) == "AccessDenied"


def test_a_key_that_may_read_the_bucket_may_read_its_settings(site, s3, bucket):
    for grant, expected in (f"{bucket}:read", "NoSuchCORSConfiguration"), (f"{bucket}/own/:read", "AccessDenied"):
        assert code(client(s3.meta.endpoint_url, site.new_key(grant)).get_bucket_cors, Bucket=bucket) == expected


def test_the_state_bucket_is_not_deleted_by_accident(site, bucket):
    assert b"--s3-state" in site.run(KV, "bucket", "delete", "s3_state", "--force", "--yes", exits=5).stderr
    assert b"must not expire" in site.run(KV, "bucket", "set", "s3_state", "--ttl", "1h", exits=2).stderr
    for versioning in "enabled", "suspended":
        site.run(KV, "bucket", "set", "s3_state", "--versioning", versioning, exits=2)


def test_a_gateway_follows_cluster_time_and_names_why_it_is_not_ready():
    def readiness(gateway):
        with contextlib.closing(http.client.HTTPConnection(gateway["admin"].removeprefix("http://"))) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().read().decode()

    with Site() as site:
        site.cluster(1).impair_only_node(clock_s=-300)
        gateway = site.gateway()
        s3 = client(gateway["endpoint"], site.key)
        s3.create_bucket(Bucket="files")
        s3.put_object(Bucket="files", Key="key")
        assert readiness(gateway) == "ok\n"
    with Site() as site:
        site.cluster(1).impair_only_node(clock_s=-3_600)
        assert "clock differs" in readiness(site.gateway())


def test_uploads_to_a_bucket_with_five_replicas_outlive_two_nodes():
    with Site() as site:
        site.cluster(5).kv("bucket", "create", "five", "--rule", "consensus", "--n", 5)
        s3 = client(site.gateway()["endpoint"], site.key)
        until(lambda: s3.create_multipart_upload(Bucket="five", Key="early")["UploadId"].endswith("-5"))
        assert s3.list_multipart_uploads(Bucket="five")["Uploads"][-1]["UploadId"].endswith("-5")
        for name in "n1", "n2":
            os.kill(site.nodes[name]["pid"], signal.SIGKILL)
        for key in "abcdefgh":
            until(lambda key=key: code(s3.create_multipart_upload, Bucket="five", Key=key) is None)
