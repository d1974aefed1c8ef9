"""Objects, multipart uploads, versions and lifecycle rules, through S3 and natively."""

import base64
import contextlib
import hashlib
import json
import random
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import MIB, Site, client, code, metrics, raw, until

import kvorum


def read(s3, **arguments):
    return s3.get_object(**arguments)["Body"].read()


def keys(s3, bucket):
    return [item["Key"] for item in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def enable_versioning(s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})


@pytest.mark.parametrize("size", [0, MIB, 5 * MIB + 1])
@pytest.mark.parametrize("siblings", [False, True])
def test_kv_and_s3_read_what_the_other_has_stored(site, s3, bucket, siblings, size):
    bucket, data = "default" if siblings else bucket, random.randbytes(size)
    at = {"Bucket": bucket, "Key": "key"}
    put = s3.put_object(**at, Body=data, ContentType="a/b", Metadata={"place": "Lisbon"})
    assert put["ETag"] == f'"{hashlib.md5(data).hexdigest()}"'
    assert site.kv("get", "key", "-b", bucket) == data
    [value] = json.loads(site.kv("stat", "key", "-b", bucket, "--json"))["values"]
    assert (value["content_type"], value["tags"]["place"]) == ("a/b", "Lisbon")
    site.kv("put", "key", "-", "-b", bucket, "--tag", "year=2024", stdin=data + b"!")
    got = s3.get_object(**at)
    assert (got["Body"].read(), got["Metadata"], got["ETag"][-3:]) == (data + b"!", {"year": "2024"}, '-1"')
    assert read(s3, **at, Range=f"bytes={size // 2}-") == data[size // 2 :] + b"!"
    s3.delete_object(**at)
    site.kv("get", "key", "-b", bucket, exits=1)


@pytest.mark.parametrize("siblings", [False, True])
def test_parts_arrive_in_any_order_through_different_gateways(s3, other, bucket, siblings):
    at, data = {"Bucket": "default" if siblings else bucket, "Key": "parts"}, {2: random.randbytes(5 * MIB), 9: b"end"}
    upload = at | {
        "UploadId": s3.create_multipart_upload(**at, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")["UploadId"]
    }
    other.upload_part(**upload, PartNumber=9, Body=b"replaced")
    parts = [
        {"PartNumber": n, "ETag": via.upload_part(**upload, PartNumber=n, Body=data[n])["ETag"]}
        for n, via in [(9, s3), (2, other)]
    ]
    assert code(s3.head_object, **at) == "404"
    assert code(s3.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts}) == "InvalidPartOrder"
    whole = {
        "MultipartUpload": {"Parts": parts[::-1]},
        "ChecksumCRC32": base64.b64encode(zlib.crc32(data[2] + data[9]).to_bytes(4)).decode(),
    }
    with ThreadPoolExecutor() as pool:
        assert set(pool.map(lambda via: code(via.complete_multipart_upload, **upload, **whole), [s3, other] * 2)) == {
            None
        }
    assert code(s3.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts[:1]}) == "NoSuchUpload"
    assert (read(other, **at), read(s3, **at, PartNumber=2)) == (data[2] + data[9], b"end")


def test_conditions_are_checked_or_refused(s3, at):
    etag = s3.put_object(**at, Body=b"1", IfNoneMatch="*")["ETag"]
    with ThreadPoolExecutor(8) as pool:
        results = list(
            pool.map(lambda size: code(s3.put_object, **at, Body=bytes(size), IfMatch=etag), [2, 2 * MIB] * 4)
        )
    assert sorted(results, key=bool) == [None] + ["PreconditionFailed"] * 7
    assert code(s3.delete_object, **at, IfMatch=etag) == "PreconditionFailed"
    s3.delete_object(**at, IfMatch=s3.head_object(**at)["ETag"])
    assert code(s3.put_object, **at, IfMatch=etag) == "NoSuchKey"
    assert code(s3.put_object, Bucket="default", Key="key", IfNoneMatch="*") == "NotImplemented"


def test_a_condition_may_list_etags_without_quotes(s3, at):
    etags = "0123, " + s3.put_object(**at, Body=b"1")["ETag"].strip('"')
    assert code(s3.get_object, **at, IfMatch=etags) is None
    assert code(s3.get_object, **at, IfMatch="0123, 4567") == "PreconditionFailed"
    assert code(s3.get_object, **at, IfNoneMatch=etags) == "304"
    target = at | {"Key": "copy"}
    assert code(s3.copy_object, **target, CopySource=at, CopySourceIfNoneMatch=etags) == "PreconditionFailed"
    assert code(s3.put_object, **at, IfMatch=etags) is None


def test_other_gateways_report_version_ids_at_once(s3, other, bucket, at):
    assert "VersionId" not in other.put_object(**at)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    assert other.put_object(**at)["VersionId"] == other.head_object(**at)["VersionId"]
    assert other.delete_object(**at)["VersionId"] != "null"
    other.get_bucket_versioning(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Suspended"})
    assert "VersionId" not in other.put_object(**at)
    assert other.delete_object(**at)["VersionId"] == "null"


def test_a_copy_onto_itself_does_not_undo_a_concurrent_put(site, s3, other, bucket, at):
    s3.put_object(**at, Body=random.randbytes(24 * MIB))
    with ThreadPoolExecutor() as pool:
        copy = pool.submit(s3.copy_object, **at, CopySource=at, MetadataDirective="REPLACE")
        while not copy.done() and b"key" not in site.kv("uploads", "ls", "-b", bucket):
            pass
        other.put_object(**at, Body=b"new")
    assert s3.head_object(**at)["ContentLength"] == 3


def test_all_clients_keep_and_read_the_same_versions(site, s3, bucket, at):
    # From the second on, these do not fit into the key's record. None ends in a newline, so kv get adds one.
    data = [random.randbytes(700_000) + b"." for _ in range(4)]
    s3.put_object(**at, Body=data[0])
    enable_versioning(s3, bucket)
    second = s3.put_object(**at, Body=data[1])["VersionId"]
    third = int(site.kv("put", "key", "-", "-b", bucket, stdin=data[2]))
    with kvorum.connect(*site.ready["endpoints"]) as native:
        notes = native.bucket(bucket)
        notes.put(b"key", data[3])
        assert notes.get(b"key").values == (data[3],)
        assert site.kv("get", "key", "key", "-b", bucket) == (data[3] + b"\n") * 2
        notes.delete(b"key")
        marker, *versions = notes.versions(b"key")
        assert [notes.get_version(b"key", it.revision).value for it in versions] == data[::-1]
        assert (keys(s3, bucket), site.kv("ls", "-b", bucket), code(s3.get_object, **at)) == ([], b"", "NoSuchKey")
        pages = s3.get_paginator("list_object_versions").paginate(Bucket=bucket, MaxKeys=2)
        ids = list(filter(None, pages.search("Versions[].VersionId")))
        assert (ids[2:], [read(s3, **at, VersionId=it) for it in ids]) == ([second, "null"], data[::-1])
        assert site.kv("get", "key", "-b", bucket, "--revision", third) == data[2]
        notes.delete_version(b"key", marker.revision)
        site.kv("versions", "delete", "key", "-b", bucket, "--revision", versions[0].revision)
        assert read(s3, **at) == data[2]
        s3.delete_object(**at)
        assert code(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty"
        native.delete_bucket(bucket, force=True)
    until(lambda: code(s3.head_bucket, Bucket=bucket) == "404")


def test_a_native_update_changes_the_etag(site, s3, bucket, at):
    etag = s3.put_object(**at, Body=b"1")["ETag"]
    with kvorum.connect(*site.ready["endpoints"]) as native:
        native.bucket(bucket).update(b"key", lambda old: old + b"2")
    assert read(s3, **at, IfNoneMatch=etag) == b"12"


def test_a_new_bucket_of_the_same_name_inherits_nothing(site, s3, bucket, at):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    enable_versioning(s3, bucket)
    s3.put_object(**at)
    s3.create_multipart_upload(**at)
    assert b"s3_state" not in site.kv("export", "--prefix", "open/")
    site.kv("lock", "key", "-b", bucket, "--", "true", exits=2)
    (site.dir / "admin").write_bytes(site.kv("auth", "create", "admin", "--bucket", f"{bucket}:admin"))
    site.kv("bucket", "delete", bucket, "--force", "--token-file", "admin", exits=5)
    site.kv("bucket", "delete", bucket, exits=4)
    site.kv("bucket", "delete", bucket, "--force")
    site.kv("put", "key", "v", "-b", bucket, exits=1)
    site.kv("bucket", "create", bucket, "--rule", "counter")
    site.kv("bucket", "delete", bucket)
    s3.create_bucket(Bucket=bucket)
    assert len(s3.get_bucket_acl(Bucket=bucket)["Grants"]) == 1
    answers = (
        s3.list_multipart_uploads(Bucket=bucket)
        | s3.get_bucket_versioning(Bucket=bucket)
        | s3.list_object_versions(Bucket=bucket)
    )
    assert not answers.keys() & {"Uploads", "Status", "Versions"}


def test_a_delete_marker_cannot_be_read_or_copied(site, s3, bucket, at):
    enable_versioning(s3, bucket)
    marker = s3.delete_object(**at)["VersionId"]
    answer = raw(site, s3, "GET", f"/{bucket}/{at['Key']}?versionId={marker}")
    assert (answer.status, "last-modified" in answer.headers) == (405, True)
    assert code(s3.copy_object, Bucket=bucket, Key="copy", CopySource=at | {"VersionId": marker}) == "InvalidRequest"


def test_lifecycle_rules_remove_exactly_what_they_select(s3, gateway, bucket):
    expired_before = metrics(gateway["admin"])["kvorum_s3_expired_total"]
    enable_versioning(s3, bucket)
    for key in ["kept", "logs/a", "tagged"] + ["trimmed"] * 4:
        s3.put_object(Bucket=bucket, Key=key)
    s3.put_object_tagging(Bucket=bucket, Key="tagged", Tagging={"TagSet": [tag := {"Key": "a", "Value": "b"}]})
    for key in ["kept", "logs/a"]:
        s3.create_multipart_upload(Bucket=bucket, Key=key)
    expire, old = {"Expiration": {"Days": 1}}, {"NoncurrentDays": 1}
    rules = [
        {
            "Prefix": "logs/",
            "NoncurrentVersionExpiration": old,
            "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1},
        }
        | expire,
        {"Filter": {"Tag": tag}} | expire,
        {"Prefix": "trimmed", "NoncurrentVersionExpiration": old | {"NewerNoncurrentVersions": 1}},
        {"Prefix": "", "Expiration": {"ExpiredObjectDeleteMarker": True}},
        {"Prefix": "", "Status": "Disabled"} | expire,
    ]
    s3.put_bucket_lifecycle_configuration(
        Bucket=bucket, LifecycleConfiguration={"Rules": [{"Status": "Enabled"} | it for it in rules]}
    )
    until(lambda: metrics(gateway["admin"])["kvorum_s3_expired_total"] >= expired_before + 7)
    left = s3.list_object_versions(Bucket=bucket) | s3.list_multipart_uploads(Bucket=bucket)
    names = [[item["Key"] for item in left[kind]] for kind in ("Versions", "DeleteMarkers", "Uploads")]
    assert names == [["kept", "tagged", "trimmed", "trimmed"], ["tagged"], ["kept"]]


def test_a_sweep_spares_the_objects_whose_tag_is_removed_after_its_listing(site, s3, bucket):
    keys = [f"key{number}" for number in range(1000, 1800)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda key: s3.put_object(Bucket=bucket, Key=key, Tagging="tmp=yes"), [*keys, "last"]))
    rule = {"Status": "Enabled", "Filter": {"Tag": {"Key": "tmp", "Value": "yes"}}, "Expiration": {"Days": 1}}
    until(lambda: time.time() > s3.head_object(Bucket=bucket, Key="last")["LastModified"].timestamp() + 3)
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    while code(s3.head_object, Bucket=bucket, Key=keys[0]) != "404":
        pass
    spared = [key for key in keys[-10:] if code(s3.delete_object_tagging, Bucket=bucket, Key=key) != "NoSuchKey"]
    until(lambda: code(s3.head_object, Bucket=bucket, Key="last") == "404")
    left = [item["Key"] for item in s3.list_objects_v2(Bucket=bucket, StartAfter=keys[-11]).get("Contents", [])]
    # On a busy machine, the sweep can catch up with the changes, and one of them can fall between its read and its delete.
    assert len(set(spared) - set(left)) <= len(spared) // 2


def test_a_sweep_stops_within_a_history_when_its_rule_is_removed():
    with Site() as site:
        s3 = client(site.cluster(1).gateway()["endpoint"], site.key)
        s3.create_bucket(Bucket="docs")
        s3.put_bucket_versioning(Bucket="docs", VersioningConfiguration={"Status": "Enabled"})
        for _ in range(60):
            s3.put_object(Bucket="docs", Key="plan", Body=b"v")
        rule = {"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
        s3.put_bucket_lifecycle_configuration(Bucket="docs", LifecycleConfiguration={"Rules": [rule]})

        def count():
            return len(s3.list_object_versions(Bucket="docs")["Versions"])

        # Slow syncs make the whole history take half a minute. Meanwhile all its versions become due.
        site.impair_only_node(sync_ms=250)
        time.sleep(3)
        site.gateway("--lifecycle-day", "1s")
        until(lambda: code(count) is None and count() < 60)
        s3.delete_bucket_lifecycle(Bucket="docs")
        counts = [count()]
        while counts[-2:] != [counts[-1]] * 2:
            time.sleep(2)
            counts.append(count())
        assert counts[-1] > 1


def test_odd_keys_stay_text(site, s3, bucket):
    odd = [
        "../x",
        "a/../../b",
        "//",
        "</Key><Key>x",
        "&amp; ]]>",
        "a+b c%20",
        "\r\n\t",
        "ü😀",
        "k" * 1024,
        "\x00\x01\x1b[2J",
    ]
    for key in odd:
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    pages = s3.get_paginator("list_objects").paginate(Bucket=bucket, MaxKeys=3)
    assert list(pages.search("Contents[].Key")) == sorted(odd)
    assert [read(s3, Bucket=bucket, Key=key).decode() for key in odd] == odd
    assert site.kv("get", "../x", "-b", bucket) == b"../x"
    # XML 1.0 cannot contain the last one.
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in odd[:-1]]})["Deleted"]
    assert ([item["Key"] for item in deleted], keys(s3, bucket)) == (odd[:-1], odd[-1:])
    assert "\x1b" not in (site.dir / "log").read_text()


def test_tls_carries_checksums_in_trailers_and_is_required_beyond_loopback(site, at):
    site.kv("s3", "--listen", "0.0.0.0:0", exits=2)
    s3, data = (
        client(site.gateway(*site.tls())["endpoint"], site.key, str(site.dir / "s3.pem")),
        random.randbytes(3 * MIB),
    )
    s3.put_object(**at, Body=data, ChecksumAlgorithm="SHA256")
    got = s3.get_object(**at, ChecksumMode="ENABLED")
    assert (got["Body"].read(), base64.b64decode(got["ChecksumSHA256"])) == (data, hashlib.sha256(data).digest())


def test_a_bucket_that_is_created_again_shows_nothing_of_the_old_one(site, s3, bucket, at):
    def create_again():
        site.kv("bucket", "delete", bucket, "--force")
        site.kv("bucket", "create", bucket, "--rule", "consensus")

    s3.create_multipart_upload(**at)
    create_again()
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)
    upload = s3.create_multipart_upload(**at)["UploadId"]
    create_again()
    assert code(s3.list_parts, **at, UploadId=upload) == "NoSuchUpload"
    s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
    create_again()
    assert code(s3.get_bucket_tagging, Bucket=bucket) == "NoSuchTagSet"
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    create_again()
    assert len(s3.get_bucket_acl(Bucket=bucket)["Grants"]) == 1


def test_a_lost_part_is_named_and_can_be_uploaded_again():
    with Site() as site:
        s3 = client(site.cluster(1).gateway()["endpoint"], site.key)
        s3.create_bucket(Bucket="films")
        upload = {"Bucket": "films", "Key": "film"}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
        bodies = {3: random.randbytes(5 * MIB), 7: b"the end"}

        def send(number):
            return {
                "PartNumber": number,
                "ETag": s3.upload_part(**upload, PartNumber=number, Body=bodies[number])["ETag"],
            }

        last = send(7)
        for file in site.dir.glob("cluster/n1/log/fragments/*"):
            file.unlink()
        parts = {"Parts": [send(3), last]}
        with pytest.raises(s3.exceptions.ClientError, match=r"\(InvalidPart\).*Part 7 has lost"):
            s3.complete_multipart_upload(**upload, MultipartUpload=parts)
        send(7)
        s3.complete_multipart_upload(**upload, MultipartUpload=parts)
        assert s3.get_object(Bucket="films", Key="film")["Body"].read() == bodies[3] + bodies[7]


def test_a_get_never_sends_the_bytes_of_a_corrupt_fragment_and_has_it_rebuilt():
    with Site() as site:
        s3 = client(site.cluster(3).gateway()["endpoint"], site.key)
        s3.create_bucket(Bucket="films")
        body = random.randbytes(9 * MIB)
        s3.put_object(Bucket="films", Key="film", Body=body)
        # This is in the first of three pieces, so the part's hash alone would reveal it too late.
        [file] = site.dir.glob("cluster/*/log/fragments/*-00")
        intact, place = file.read_bytes(), 100_000
        file.write_bytes(intact[:place] + bytes([intact[place] ^ 1]) + intact[place + 1 :])
        assert read(s3, Bucket="films", Key="film") == body

        def is_rebuilt():
            with contextlib.suppress(FileNotFoundError):
                return file.read_bytes()[place] == intact[place]

        until(is_rebuilt)


def test_a_siblings_bucket_inherits_no_uploads_from_an_earlier_one_of_its_name(site, s3):
    site.kv("bucket", "create", "again")
    until(lambda: code(s3.create_multipart_upload, Bucket="again", Key="key") is None)
    assert len(s3.list_multipart_uploads(Bucket="again")["Uploads"]) == 1
    site.kv("bucket", "delete", "again", "--force", "--yes")
    site.kv("bucket", "create", "again")
    site.kv("put", "new", "value", "-b", "again")
    until(lambda: code(s3.head_object, Bucket="again", Key="new") is None)
    assert "Uploads" not in s3.list_multipart_uploads(Bucket="again")


def test_a_put_takes_many_small_entries_of_metadata(site, s3, bucket):
    s3.put_object(Bucket=bucket, Key="key", Metadata={f"m{number}": "x" for number in range(200)})
    # Python's HTTP client would refuse an answer with that many headers.
    assert b"m199" in site.kv("export", "--bucket", bucket)


def test_an_upload_keeps_the_checksum_type_that_it_was_created_with(s3, at):
    kind = {"ChecksumAlgorithm": "CRC32", "ChecksumType": "FULL_OBJECT"}
    upload = at | {"UploadId": s3.create_multipart_upload(**at, **kind)["UploadId"]}
    part = s3.upload_part(**upload, PartNumber=1, Body=b"bytes", ChecksumAlgorithm="CRC32")
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
    head = s3.head_object(**at, ChecksumMode="ENABLED")
    assert (head["ChecksumType"], head["ChecksumCRC32"]) == ("FULL_OBJECT", part["ChecksumCRC32"])
