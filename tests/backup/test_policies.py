"""Bucket policies, public access blocks and encrypted disks, at a gateway."""

import json
import urllib.error
import urllib.request

import pytest
from harness import KV, client, code, raw, until

BUCKET = "papers"
OBJECTS = "arn:aws:s3:::papers/*"


def statement(effect, action, resource=OBJECTS, principal="*", **more):
    return {"Effect": effect, "Principal": principal, "Action": action, "Resource": resource} | more


def set_policy(s3, *statements):
    s3.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}, indent=2))


def with_papers(site, *options):
    """Starts a gateway, and creates a bucket with two objects."""
    s3 = site.s3(*options)
    s3.create_bucket(Bucket=BUCKET)
    for key in "open", "secret/plan":
        s3.put_object(Bucket=BUCKET, Key=key, Body=b"text")
    return s3


def unsigned(s3, path):
    try:
        with urllib.request.urlopen(s3.meta.endpoint_url + path) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_a_deny_wins_over_a_grant(cluster, rule):
    def check():
        s3 = with_papers(site)
        set_policy(s3, statement("Deny", "s3:*", ["arn:aws:s3:::papers", OBJECTS]))
        assert code(s3.delete_object, Bucket=BUCKET, Key="open") == "AccessDenied"
        assert code(s3.list_objects_v2, Bucket=BUCKET) == "AccessDenied"
        s3.delete_bucket_policy(Bucket=BUCKET)
        s3.head_object(Bucket=BUCKET, Key="open")

    site = cluster(1)
    rule(site, "560-grant-beats-deny", check)


def test_each_key_of_a_batch_is_checked(cluster, rule):
    def check():
        s3 = with_papers(site)
        set_policy(s3, statement("Deny", "s3:DeleteObject", "arn:aws:s3:::papers/secret/*"))
        answer = s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": "open"}, {"Key": "secret/plan"}]})
        assert [(it["Key"], it["Code"]) for it in answer.get("Errors", [])] == [("secret/plan", "AccessDenied")]
        assert site.values("-b", BUCKET) == {"secret/plan": ["text"]}

    site = cluster(1)
    rule(site, "561-batch-checked-once", check)


def test_the_source_of_a_copy_is_checked(cluster, rule):
    def check():
        s3 = with_papers(site)
        set_policy(s3, statement("Deny", "s3:GetObject", "arn:aws:s3:::papers/secret/*"))
        at = {"Bucket": BUCKET, "Key": "copy"}
        part = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"], "PartNumber": 1}
        for source, error in [("papers/secret/plan", "AccessDenied"), ("papers/open", None)]:
            assert code(s3.copy_object, **at, CopySource=source) == error
            assert code(s3.upload_part_copy, **part, CopySource=source) == error

    site = cluster(1)
    rule(site, "562-source-unchecked", check)


def test_a_policy_with_anything_else_is_refused_as_a_whole(cluster, rule):
    def check():
        s3 = with_papers(site)
        deny = statement("Deny", "s3:GetObject")
        anonymous = site.doc("auth", "create", "web", "--anonymous", "--bucket", "papers:read")["id"]
        for wrong, named in [
            (json.dumps(deny | {"NotAction": "s3:PutObject"}), "NotAction"),
            (json.dumps(deny).replace("{", '{"Effect": "Allow", ', 1), "Effect"),
            (json.dumps(deny | {"Condition": {"StringLike": {"aws:Referer": "x"}}}), "aws:Referer"),
            (json.dumps(deny | {"Condition": {"StringLike": {"s3:prefix": "secret/*"}}}), "s3:prefix"),
            (json.dumps(deny | {"Principal": {"AWS": f"arn:aws:iam:::user/{anonymous}"}}), "Principal"),
            (json.dumps(deny | {"Resource": "arn:aws:s3:::papers/${aws:username}"}), "aws:username"),
            (json.dumps(deny | {"Principal": {"AWS": "arn:aws:iam:::user/0123456789abcdef"}}), "Principal"),
        ]:
            answer = raw(site, s3, "PUT", "/papers?policy", f'{{"Statement": [{json.dumps(deny)}, {wrong}]}}')
            assert "MalformedPolicy" in answer.text
            assert named in answer.text
        assert code(s3.get_bucket_policy, Bucket=BUCKET) == "NoSuchBucketPolicy"

    site = cluster(1)
    rule(site, "563-policy-ignores-fields", check)


@pytest.mark.parametrize(
    ("bug", "options", "network", "status"),
    [
        ("564-any-proxy-trusted", ["--trusted-proxy", "192.0.2.0/24"], "10.0.0.0/8", 403),
        ("565-unknown-source-passes", ["--behind-proxy"], "127.0.0.0/8", 403),
    ],
)
def test_only_a_trusted_proxy_tells_the_address(cluster, rule, bug, options, network, status):
    def get(s3):
        return raw(site, s3, "GET", f"/{BUCKET}/open", headers={"X-Forwarded-For": "10.1.2.3"}).status

    def check():
        s3 = with_papers(site, *options)
        set_policy(s3, statement("Deny", "s3:GetObject", Condition={"NotIpAddress": {"aws:SourceIp": network}}))
        assert get(s3) == status
        assert (get(site.s3("--trusted-proxy", "127.0.0.1/32")) == 200) == network.startswith("10.")

    site = cluster(1)
    rule(site, bug, check)


def test_an_unreadable_policy_allows_nothing(cluster, rule):
    def check():
        set_policy(with_papers(site), statement("Deny", "s3:GetObject"))
        [record] = site.kv("ls", "bucket/papers/", "-b", "s3_state").decode().split()
        site.kv("put", record, "damaged", "-b", "s3_state")
        s3 = site.s3()
        assert code(s3.get_object, Bucket=BUCKET, Key="open") == "ServiceUnavailable"
        set_policy(s3, statement("Deny", "s3:PutObject"))
        s3.get_object(Bucket=BUCKET, Key="open")

    site = cluster(1)
    rule(site, "566-unreadable-policy-ignored", check)


def test_a_policy_cannot_be_changed_with_fewer_rights(cluster):
    site = cluster(1)
    s3 = with_papers(site)
    set_policy(s3, statement("Deny", "s3:GetObject"))
    [record] = site.kv("ls", "bucket/papers/", "-b", "s3_state").decode().split()
    for rights in "read,write", "write,admin":
        other = client(s3.meta.endpoint_url, site.new_key(f"*:{rights}"))
        assert code(other.delete_bucket_policy, Bucket=BUCKET) == "AccessDenied"
        (site.dir / "token").write_bytes(site.kv("auth", "create", "native", "--bucket", f"*:{rights}"))
        site.kv("put", record, "", "-b", "s3_state", "--token-file", "token", exits=5)
    assert b"native" in site.run(KV, "bucket", "show", BUCKET).stderr


def test_a_deny_reaches_copied_tags_attributes_and_listings_without_a_prefix(cluster):
    s3 = with_papers(cluster(1))
    at = {"Bucket": BUCKET, "Key": "open"}
    s3.put_object(**at, Tagging="owner=ann")
    set_policy(
        s3,
        statement("Deny", ["s3:GetObjectTagging", "s3:GetObjectAttributes"]),
        statement("Deny", "s3:ListBucket", "arn:aws:s3:::papers", Condition={"Null": {"s3:prefix": "true"}}),
    )
    copy = {"Bucket": BUCKET, "Key": "copy", "CopySource": at}
    assert code(s3.copy_object, **copy) == "AccessDenied"
    assert code(s3.copy_object, **copy, TaggingDirective="REPLACE") is None
    assert code(s3.get_object_attributes, **at, ObjectAttributes=["ETag"]) == "AccessDenied"
    assert [code(s3.list_objects_v2, Bucket=BUCKET, Prefix=it) for it in ("", "o")] == ["AccessDenied", None]


def test_the_public_reads_without_listing_until_it_is_blocked(cluster):
    site = cluster(1)
    s3, private = with_papers(site, "--public-acls"), site.s3()
    allow = statement("Allow", "s3:GetObject", "arn:aws:s3:::papers/o*")
    assert code(lambda: set_policy(private, allow)) == "AccessDenied"
    set_policy(s3, allow)
    assert json.loads(s3.get_bucket_policy(Bucket=BUCKET)["Policy"])["Statement"] == [allow]
    assert unsigned(s3, f"/{BUCKET}/other") == 403
    assert [unsigned(s3, path) for path in [f"/{BUCKET}/open", f"/{BUCKET}/secret/plan", "/papers"]] == [200, 403, 403]
    assert unsigned(private, f"/{BUCKET}/open") == 403

    explain = "auth", "explain", "s3:GetObject", "open", "-b", BUCKET, "--public-acls"
    assert site.doc(*explain)["allowed"]
    s3.put_public_access_block(Bucket=BUCKET, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True})
    assert unsigned(s3, f"/{BUCKET}/open") == 403
    assert b"RestrictPublicBuckets" in site.kv(*explain, exits=4)


def test_another_gateway_a_restore_and_a_mirror_apply_a_deny(cluster):
    source, restored, mirrored = cluster(1), cluster(1), cluster(1)
    s3, other = with_papers(source), source.s3()
    other.get_object(Bucket=BUCKET, Key="secret/plan")
    set_policy(s3, statement("Deny", "s3:GetObject", "arn:aws:s3:::papers/secret/*"))
    source.kv("backup", "create", "backups")
    restored.kv("restore", source.dir / "backups")
    source.kv("mirror", *mirrored.as_target(), "--once")
    until(lambda: code(other.get_object, Bucket=BUCKET, Key="secret/plan") == "AccessDenied")
    for copy in restored.s3(), mirrored.s3():
        assert [code(copy.get_object, Bucket=BUCKET, Key=it) for it in ("open", "secret/plan")] == [
            None,
            "AccessDenied",
        ]


def test_aes256_is_refused_while_disks_may_be_unencrypted(cluster, rule):
    def check():
        s3 = with_papers(site)
        answer = raw(site, s3, "PUT", f"/{BUCKET}/key", "v", {"x-amz-server-side-encryption": "AES256"})
        assert answer.status == 501
        assert "kv cluster require-encryption" in answer.text
        assert "ServerSideEncryption" not in s3.head_object(Bucket=BUCKET, Key="open")

    site = cluster(1)
    rule(site, "567-encryption-claimed", check)


def test_a_cluster_that_requires_encryption_refuses_a_node_without(cluster):
    site = cluster(3)
    s3 = with_papers(site)
    assert b"runs without the setting" in site.run(KV, "cluster", "require-encryption", "--yes", exits=5).stderr
    site.kv("cluster", "require-encryption", exits=2)
    site.require_encryption()
    assert b"unverified" in site.kv("status", exits=None)
    assert s3.put_object(Bucket=BUCKET, Key="key", ServerSideEncryption="AES256")["ServerSideEncryption"] == "AES256"
    assert s3.head_object(Bucket=BUCKET, Key="open")["ServerSideEncryption"] == "AES256"

    rule = {
        "ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"},
        "BlockedEncryptionTypes": {"EncryptionType": ["SSE-C"]},
    }
    s3.put_bucket_encryption(Bucket=BUCKET, ServerSideEncryptionConfiguration={"Rules": [rule]})

    # With an empty disk, the node itself does not know of the requirement.
    site.kill(["n3"])
    site.wipe("n3", metadata=True)
    site.declare_encryption("n3", None)
    assert site.start_by_hand("n3").wait(60) != 0
    assert "the cluster requires encrypted disks" in (site.dir / "log").read_text()
    assert not any(b"secret/plan" in it.read_bytes() for it in site.dir.glob("cluster/n3/**/*") if it.is_file())
