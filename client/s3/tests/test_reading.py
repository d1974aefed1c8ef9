"""The gateway understands a request completely or refuses it, and answers as Amazon does."""

import base64
import http.client
import os
import re
import signal
import socket
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, unquote_plus, urlsplit
from xml.etree import ElementTree

import pytest
import urllib3
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from harness import MIB, Site, client, code, raw, until


def open_record(site, bucket, upload_id):
    """The name of the gateways' record for an upload to ``key``, in Base64."""
    start = re.search(rb"open/[^/]+/[^/]+/key", site.kv("ls", f"open/{bucket}/", "-b", "s3_state"))[0]
    return base64.b64encode(start + b"\0" + upload_id.encode()).decode()


def keys(s3, bucket):
    return [it["Key"] for it in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def test_a_multi_delete_removes_exactly_the_keys_that_it_names(site, s3, bucket):
    for key in "a", "a&b", "😀", "a\x01", " a":
        s3.put_object(Bucket=bucket, Key=key)

    def delete(*spellings):
        objects = "".join(f"<Object><Key>{it}</Key></Object>" for it in spellings)
        return raw(site, s3, "POST", f"/{bucket}?delete", f"<Delete>{objects}</Delete>")

    refused = delete("a", "a<b/>")
    assert (refused.status, "&lt;Key&gt; takes text" in refused.text) == (400, True)
    assert delete("a<![CDATA[&b]]>", "&#x1F600;", "a\x01", " a").status == 200
    assert keys(s3, bucket) == ["a"]


def test_answers_that_repeat_a_control_character_are_readable(s3, bucket):
    s3.put_object(Bucket=bucket, Key="a\x1bb")
    assert s3.list_objects(Bucket=bucket, Prefix="a\x1b")["Contents"][0]["Key"] == "a\x1bb"
    assert s3.create_multipart_upload(Bucket=bucket, Key="a\uffff")["Key"] == "a\ufffd"
    answer = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a\x1bb"}]})
    assert answer["Deleted"] == [{"Key": "a\ufffdb"}]
    assert keys(s3, bucket) == []


@pytest.mark.parametrize("prefix", ["c++/", "hour=10%3A00/", "100%/", "a b\x1b"])
def test_the_prefix_of_an_encoded_listing_can_be_decoded(site, s3, bucket, prefix):
    listing = raw(site, s3, "GET", f"/{bucket}?encoding-type=url&prefix={quote(prefix, safe='')}").text
    assert unquote_plus(re.search("<Prefix>(.*)</Prefix>", listing)[1]) == prefix


@pytest.mark.parametrize("root", ["CompletedMultipartUpload", "MultipartUpload"])
def test_an_upload_is_completed_under_the_root_names_of_other_sdks(site, s3, bucket, at, root):
    upload = s3.create_multipart_upload(**at)["UploadId"]
    etag = s3.upload_part(**at, UploadId=upload, PartNumber=1, Body=b"part")["ETag"]
    body = f"<{root}><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></{root}>"
    assert raw(site, s3, "POST", f"/{bucket}/key?uploadId={quote(upload, safe='')}", body).status == 200
    assert s3.get_object(**at)["Body"].read() == b"part"


def test_a_checksum_header_may_take_the_place_of_the_announced_trailer(site, s3, bucket):
    headers = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-checksum-crc32": "NhCmhg=="}
    assert raw(site, s3, "PUT", f"/{bucket}/key", "hello", headers).status == 200
    assert "BadDigest" in raw(site, s3, "PUT", f"/{bucket}/key", "other", headers).text


def test_a_put_may_decline_a_bucket_key(s3, at):
    assert [code(s3.put_object, **at, BucketKeyEnabled=it) for it in (False, True)] == [None, "NotImplemented"]


def test_a_lifecycle_rule_is_stored_as_it_is_written_or_refused(site, s3, bucket):
    def put(selection, days, **headers):
        rule = f"<Status>Enabled</Status><Filter>{selection}</Filter><Expiration><Days>{days}</Days></Expiration>"
        document = f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>"
        return raw(site, s3, "PUT", f"/{bucket}?lifecycle", document, headers)

    selections = "logs/", "<ObjectSizeLessThan>5MB</ObjectSizeLessThan>", "<And></And>"
    for refused in put("", "1,095"), *(put(selection, 30) for selection in selections):
        assert re.search("<Code>MalformedXML</Code><Message>.+</Message>", refused.text)
    assert code(s3.get_bucket_lifecycle_configuration, Bucket=bucket) == "NoSuchLifecycleConfiguration"
    minimum = {"x-amz-transition-default-minimum-object-size": "varies_by_storage_class"}
    assert put("<Prefix><![CDATA[logs/]]></Prefix>", " 30 ", **minimum).status == 200
    stored = s3.get_bucket_lifecycle_configuration(Bucket=bucket)
    assert (stored["Rules"][0]["Filter"], stored["Rules"][0]["Expiration"]) == ({"Prefix": "logs/"}, {"Days": 30})
    assert stored["TransitionDefaultMinimumObjectSize"] == "varies_by_storage_class"


def test_a_new_bucket_gets_the_tags_in_its_request(site, s3):
    tags = "<Tags><Tag><Key>team</Key><Value>a&amp;b</Value></Tag></Tags>"
    assert (
        raw(site, s3, "PUT", "/tagged", f"<CreateBucketConfiguration>{tags}</CreateBucketConfiguration>").status == 200
    )
    assert s3.get_bucket_tagging(Bucket="tagged")["TagSet"] == [{"Key": "team", "Value": "a&b"}]


def test_of_a_public_and_a_private_creation_of_one_bucket_only_one_succeeds(site):
    gateways = [client(site.gateway("--public-acls")["endpoint"], site.key) for _ in range(2)]
    with ThreadPoolExecutor(2) as pool:
        for name in (f"race{number}" for number in range(25)):
            calls = [
                pool.submit(code, gateway.create_bucket, Bucket=name, ACL=acl)
                for gateway, acl in zip(gateways, ("public-read", "private"), strict=True)
            ]
            public, private = (call.result() for call in calls)
            assert {public, private} in ({None, "BucketAlreadyOwnedByYou"}, {None, "OperationAborted"})
            grants = gateways[0].get_bucket_acl(Bucket=name)["Grants"]
            assert any("URI" in grant["Grantee"] for grant in grants) == (public is None)
            gateways[0].delete_bucket(Bucket=name)


def test_equal_creations_of_one_bucket_all_succeed(site):
    s3 = client(site.gateway("--public-acls")["endpoint"], site.key)
    with ThreadPoolExecutor(3) as pool:
        for name in (f"equal{number}" for number in range(10)):
            calls = [pool.submit(code, s3.create_bucket, Bucket=name, ACL="public-read") for _ in range(3)]
            assert [call.result() for call in calls] == [None] * 3
            s3.delete_bucket(Bucket=name)


def test_only_an_interrupted_creation_of_a_bucket_is_resumed(site):
    s3 = client(site.gateway("--public-acls")["endpoint"], site.key)
    s3.create_bucket(Bucket="model", ACL="public-read")
    (key,) = site.kv("ls", "bucket/model/", "-b", "s3_state").split()
    requested = site.kv("get", key.decode(), "-b", "s3_state")
    # A gateway that dies before its last step leaves this state.
    for name in "interrupted", "used", "closed":
        site.kv("put", f"creating/{name}", "-b", "s3_state", stdin=requested)
        site.kv("bucket", "create", name, "--rule", "consensus")
    site.kv("put", "secret", "x", "-b", "used")
    s3.put_bucket_acl(Bucket="closed", ACL="private")
    site.kv("bucket", "create", "private", "--rule", "consensus")
    # Here it has died before the creation, and another request has taken the name.
    site.kv("put", "creating/taken", "-b", "s3_state", stdin=requested)
    s3.create_bucket(Bucket="taken")
    for name in "interrupted", "used", "closed", "private", "taken":
        is_resumed = name == "interrupted"
        expected = None if is_resumed else "BucketAlreadyOwnedByYou"
        assert code(s3.create_bucket, Bucket=name, ACL="public-read") == expected
        assert any("URI" in grant["Grantee"] for grant in s3.get_bucket_acl(Bucket=name)["Grants"]) == is_resumed


def test_the_source_of_a_copy_is_decoded_like_a_query(site, s3, bucket, at):
    for key in "a b", "a+b", "é":
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    for spelling, key in ("a+b", "a b"), ("a%2Bb", "a+b"), ("a%20b", "a b"), ("é", "é"):
        assert raw(site, s3, "PUT", f"/{bucket}/key", "", {"x-amz-copy-source": f"{bucket}/{spelling}"}).status == 200
        assert s3.get_object(**at)["Body"].read().decode() == key
    undated = {"x-amz-copy-source": f"{bucket}/a%20b", "x-amz-copy-source-if-unmodified-since": "yesterday"}
    assert raw(site, s3, "PUT", f"/{bucket}/key", "", undated).status == 400
    assert raw(site, s3, "DELETE", f"/{bucket}/key", "", {"x-amz-if-match-size": "2MB"}).status == 400
    assert raw(site, s3, "PUT", f"/{bucket}/key", "", {"x-amz-tagging": "a=%FF"}).status == 400


def test_types_overrides_and_form_fields_may_have_any_text(site, s3, bucket):
    typed = 'text/plain; name="Grüße"'
    assert raw(site, s3, "PUT", f"/{bucket}/key", "x", {"content-type": typed}).status == 200
    for method in "GET", "HEAD":
        assert raw(site, s3, method, f"/{bucket}/key").headers["content-type"] == typed
        query = "response-content-disposition=%C3%A4&response-content-type=a%2F%C3%B6"
        got = raw(site, s3, method, f"/{bucket}/key?{query}").headers
        assert (got["content-disposition"], got["content-type"]) == ("ä", "a/ö")
    form = s3.generate_presigned_post(bucket, "ü/${filename}")
    answer = urllib3.request("POST", form["url"], fields=form["fields"] | {"file": ("é${filename}", b"x")})
    assert answer.status == 204
    assert s3.get_object(Bucket=bucket, Key="ü/é${filename}")["Body"].read() == b"x"


def test_a_control_character_fails_no_answer(site, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a\x01", Body=b"x")
    upload = s3.create_multipart_upload(Bucket=bucket, Key="a\x01")["UploadId"]
    for query in "prefix=a%01", "list-type=2", "versions", "uploads":
        assert "<Key>a&#x1;</Key>" in raw(site, s3, "GET", f"/{bucket}?{query}").text
    at = {"Bucket": bucket, "Key": "a\x01", "UploadId": upload}
    part = {"PartNumber": 1, "ETag": s3.upload_part(**at, PartNumber=1, Body=b"y")["ETag"]}
    assert len(s3.list_parts(**at)["Parts"]) == 1
    s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [part]})
    assert raw(site, s3, "GET", "/?prefix=%01").status == 200
    for path in "/a%01?uploadId=%01", "/b%01", "/a%01?versionId=%01":
        assert raw(site, s3, "GET", f"/{bucket}{path}").status < 500
    assert raw(site, s3, "PUT", f"/{bucket}/key?x-amz-%01=1", "x").status == 400


def test_content_headers_are_text_and_odd_conditions_are_ignored(site, s3, bucket):
    stored = {"expires": "0", "cache-control": "max-age=9", "content-disposition": 'inline; filename="Grüße.pdf"'}
    path = f"/{bucket}/key"
    assert raw(site, s3, "PUT", path, "0123456789", stored).status == 200
    for odd in {"if-modified-since": "0"}, {"range": "bytes=0-1,4-5"}, {"range": "bytes=5-2"}:
        got = raw(site, s3, "GET", path, "", odd)
        assert (got.status, got.text, {name: got.headers[name] for name in stored}) == (200, "0123456789", stored)
    for date in "Fri, 1 Sep 2034 01:01:01 GMT", "Friday, 01-Sep-34 01:01:01 GMT", "Fri Sep  1 01:01:01 2034":
        cached = raw(site, s3, "GET", path, "", {"if-modified-since": date})
        assert (cached.status, cached.headers["cache-control"], cached.headers["expires"]) == (304, "max-age=9", "0")
    assert "cache-control" not in raw(site, s3, "GET", path, "", {"range": "bytes=50-"}).headers
    assert raw(site, s3, "GET", f"{path}?response-cache-control=no-store").headers["cache-control"] == "no-store"


@pytest.mark.parametrize(("method", "name", "value"), [("PUT", "If-None-Match", "*"), ("GET", "If-Match", '"0"')])
def test_a_failed_condition_is_named(site, s3, bucket, at, method, name, value):
    s3.put_object(**at)
    assert f"<Condition>{name}</Condition>" in raw(site, s3, method, f"/{bucket}/key", "", {name: value}).text


def test_a_request_without_a_body_gets_the_continue_that_it_expects(s3, bucket):
    address = urlsplit(s3.meta.endpoint_url)
    head = f"PUT /{bucket}/key HTTP/1.1\r\nHost: {address.netloc}\r\nContent-Length: 0\r\nExpect: 100-continue\r\n"
    with socket.create_connection((address.hostname, address.port), timeout=60) as connection:
        connection.sendall(f"{head}\r\n{head}Connection: close\r\n\r\n".encode())
        with connection.makefile("rb") as answers:
            assert re.findall(rb"HTTP/1.1 (\d+)", answers.read()) == [b"100", b"403"] * 2


def test_a_copy_without_a_length_gets_the_continue_only_if_it_is_slow():
    with Site() as site:
        s3 = client(site.cluster(1).gateway()["endpoint"], site.key)
        s3.create_bucket(Bucket="files")
        s3.put_object(Bucket="files", Key="original", Body=b"small")
        copy = {"Bucket": "files", "Key": "copy", "CopySource": "files/original"}
        url = urlsplit(s3.generate_presigned_url("copy_object", copy))
        head = f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nx-amz-copy-source: files/original\r\n"

        def statuses():
            with socket.create_connection((url.hostname, url.port), timeout=60) as connection:
                connection.sendall(f"{head}Expect: 100-continue\r\nConnection: close\r\n\r\n".encode())
                with connection.makefile("rb") as answers:
                    return re.findall(rb"HTTP/1.1 (\d+)", answers.read())

        # On a busy machine, any one copy may be slow.
        until(lambda: statuses() == [b"200"])
        site.impair_only_node(sync_ms=1_000)
        until(lambda: statuses() == [b"100", b"200"])


def test_a_listing_without_a_delimiter_has_no_encoded_next_marker(site, s3, bucket):
    for key in "a", "b c", "d":
        s3.put_object(Bucket=bucket, Key=key)
    for query, markers in [
        ("max-keys=1", ["a"]),
        ("max-keys=2", []),
        ("max-keys=2&delimiter=", []),
        ("max-keys=2&delimiter=%2F", ["b c"]),
    ]:
        page = raw(site, s3, "GET", f"/{bucket}?encoding-type=url&{query}").text
        assert list(map(unquote_plus, re.findall("<NextMarker>(.*?)<", page))) == markers


def test_owners_are_written_in_amazons_order(site, s3, bucket, at):
    s3.put_object(**at)
    owner = "<Owner><ID>kvorum</ID><DisplayName>kvorum</DisplayName></Owner>"
    for path, following in [
        ("/", "<Buckets>"),
        (f"/{bucket}?acl", "<AccessControlList>"),
        (f"/{bucket}/key?acl", "<AccessControlList>"),
        (f"/{bucket}?versions", ""),
    ]:
        assert owner + following in raw(site, s3, "GET", path).text


def test_a_v2_signature_takes_a_body(site, s3, bucket, at):
    s3.put_object(**at)
    old = client(s3.meta.endpoint_url, site.key, signature_version="s3")
    assert old.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "key"}]})["Deleted"] == [{"Key": "key"}]


def test_the_location_of_an_upload_is_its_url(s3, bucket):
    upload = {"Bucket": bucket, "Key": "dir/my file"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, ACL="public-read")["UploadId"]
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"hello")["ETag"]}]
    location = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})["Location"]
    with urllib.request.urlopen(location) as page:
        assert page.read() == b"hello"


def test_a_long_copy_is_answered_before_it_ends():
    with Site() as site:
        s3 = client(site.cluster(1).gateway()["endpoint"], site.key)
        s3.create_bucket(Bucket="files")
        s3.put_object(Bucket="files", Key="large", Body=bytes(2 * MIB))
        site.impair_only_node(sync_ms=500)
        copied = s3.copy_object(Bucket="files", Key="copy", CopySource="files/large")
        assert copied["ResponseMetadata"]["HTTPHeaders"]["transfer-encoding"] == "chunked"
        assert copied["CopyObjectResult"]["ETag"] == s3.head_object(Bucket="files", Key="large")["ETag"]

        url = urlsplit(
            s3.generate_presigned_url("copy_object", {"Bucket": "files", "Key": "old", "CopySource": "files/large"})
        )
        head = f"PUT {url.path}?{url.query} HTTP/1.0\r\nhost: {url.netloc}\r\nx-amz-copy-source: files/large\r\n\r\n"
        with socket.create_connection((url.hostname, url.port)) as connection:
            connection.sendall(head.encode())
            answer = connection.makefile("rb").read()
        assert b"<CopyObjectResult" in answer
        assert b"content-length: " in answer, "HTTP/1.0 has no chunks, so the answer must wait for the result"


@pytest.mark.parametrize("agent", ["other", "aws-sdk-js/3.700.0"])
def test_a_long_copy_that_fails_has_a_complete_answer_only_for_javascript(agent):
    with Site() as site:
        s3 = client(site.cluster(1).gateway()["endpoint"], site.key)
        s3.create_bucket(Bucket="files")
        s3.put_object(Bucket="files", Key="large", Body=bytes(2 * MIB))
        node = site.impair_only_node(sync_ms=2_000)
        copy = {"Bucket": "files", "Key": "copy", "CopySource": "files/large"}
        url = s3.generate_presigned_url("copy_object", copy)
        request = urllib.request.Request(url, method="PUT", headers={"x-amz-copy-source": "files/large"})
        request.add_header("User-Agent", agent)
        with urllib.request.urlopen(request) as answer:
            node.kill()
            if agent != "other":
                assert answer.read().endswith(b"</Error>")
                return
            with pytest.raises(http.client.IncompleteRead) as broken:
                answer.read()
        assert b"<Code>InternalError</Code>" in broken.value.partial
        assert b"</Error>" not in broken.value.partial


def test_a_version_is_noncurrent_from_when_an_import_replaces_it(site, s3, bucket, at):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(**at, Body=b"precious")
    header = f'{{"format":"kvorum-export","version":2,"buckets":[{{"name":"{bucket}","rule":"consensus"}}]}}'
    site.kv("import", "--existing", "replace", stdin=f'{header}\n{{"key":"key","value":"old","written_ms":1}}'.encode())
    s3.put_object(Bucket=bucket, Key="witness")
    rules = [
        {"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 3_600}},
        {"Status": "Enabled", "Filter": {"Prefix": "witness"}, "Expiration": {"Days": 1}},
    ]
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})
    until(lambda: keys(s3, bucket) == ["key"])
    assert len(s3.list_object_versions(Bucket=bucket, Prefix="key")["Versions"]) == 2


def test_an_object_that_is_edited_in_an_export_gets_a_new_etag(site, s3, bucket):
    etags = {
        key: s3.put_object(Bucket=bucket, Key=key, Body=key, Metadata={"a": "b"})["ETag"] for key in ("one", "two")
    }
    edited = site.kv("export", "--bucket", bucket).replace(b'"value":"one"', b'"value":"three"')
    site.kv("import", "--existing", "replace", stdin=edited)
    answer = s3.get_object(Bucket=bucket, Key="one", ChecksumMode="ENABLED")
    assert (answer["Body"].read(), answer["Metadata"]) == (b"three", {"a": "b"})
    assert answer["ETag"] != etags["one"]
    assert s3.head_object(Bucket=bucket, Key="two")["ETag"] == etags["two"]


def test_a_header_that_cannot_be_followed_changes_nothing(site, s3, bucket):
    s3.put_object(Bucket=bucket, Key="key", Body=b"whole")
    copy = {"x-amz-copy-source": f"{bucket}/key", "x-amz-metadata-directive": "REPLACE"}
    for method, body, headers in [
        ("PUT", "le", {"content-range": "bytes 3-4/5"}),
        ("PUT", "new", {"if-none-match": '"*"'}),
        ("PUT", "new", {"x-amz-if-match-size": "5"}),
        ("PUT", "1\r\na\r\n0\r\n\r\n", {"content-encoding": "aws-chunked", "x-amz-decoded-content-length": "1"}),
        ("PUT", "", copy | {"x-amz-copy-source-range": "bytes=0-1"}),
        ("DELETE", "", {"x-amz-if-match-size": ""}),
    ]:
        assert raw(site, s3, method, f"/{bucket}/key", body, headers).status >= 400, headers
    assert s3.get_object(Bucket=bucket, Key="key")["Body"].read() == b"whole"


def test_other_spellings_of_keys_dates_and_metadata_keep_their_meaning(site, s3, bucket):
    mixed = "=?UTF-8?Q?a?= and =?UTF-8?Q?b?="
    s3.put_object(Bucket=bucket, Key="a\x01", Metadata={"names": mixed})
    assert " and " in s3.head_object(Bucket=bucket, Key="a\x01")["Metadata"]["names"]
    delete = "<Delete {}><Object><Key>a&#x1;</Key></Object></Delete>"
    namespaces = " ".join(f'xmlns:n{number}="x"' for number in range(9))
    assert raw(site, s3, "POST", f"/{bucket}?delete", delete.format(namespaces)).status == 400
    assert raw(site, s3, "POST", f"/{bucket}?delete", delete.format("")).status == 200
    assert keys(s3, bucket) == []

    rule = "<Status>Enabled</Status><Filter/><Expiration><Date>2039-12-31T16:00:00-08:00</Date></Expiration>"
    raw(
        site, s3, "PUT", f"/{bucket}?lifecycle", f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>"
    )
    assert "2040-01-01T00:00:00" in raw(site, s3, "GET", f"/{bucket}?lifecycle").text


def test_a_download_reads_dates_in_utc_and_ignores_the_parameters_of_trackers(site, s3, bucket):
    s3.put_object(Bucket=bucket, Key="key")
    since = {"If-Unmodified-Since": "Sat, 01 Jan 2000 00:00:00 UTC"}
    assert raw(site, s3, "GET", f"/{bucket}/key", "", since).status == 412
    # An unsigned request is denied only after its query has been accepted.
    accepted = ["utm_campaign=%E9", "v=%E9", "utm_source=a&utm_source=b"]
    for query in *accepted, "versionId=%E9", "pre%66ix=%E9", "response-content-disposition=%E9":
        status = 403 if query in accepted else 400
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(f"{s3.meta.endpoint_url}/{bucket}/key?{query}")
        assert refused.value.code == status


def test_a_range_of_an_empty_object_is_refused_with_its_size(s3, at):
    s3.put_object(**at)
    with pytest.raises(s3.exceptions.ClientError) as refused:
        s3.get_object(**at, Range="bytes=0-8388607")
    assert refused.value.response["Error"]["ActualObjectSize"] == "0"


def test_a_bucket_has_no_policy_and_its_owner_pays(s3, bucket):
    assert code(s3.get_bucket_policy, Bucket=bucket) == "NoSuchBucketPolicy"
    assert s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"] == {"IsPublic": False}
    assert s3.get_bucket_request_payment(Bucket=bucket)["Payer"] == "BucketOwner"


def test_a_host_name_is_read_in_any_case(site, s3, bucket):
    virtual = client(site.gateway("--domain", "s3.test")["endpoint"], site.key)
    hosts = {"days/0": f"{bucket.upper()}.S3.test", "days/1": f"{bucket}.s3.test."}
    for key, host in hosts.items():
        assert raw(site, virtual, "PUT", f"/{key}", "x", {"Host": host}).status == 200
    assert keys(s3, bucket) == list(hosts)


@pytest.mark.parametrize(
    "query", ["list-type=2", "encoding-type=url", "versions", "uploads", "delimiter=%2F", "prefix=a"]
)
def test_a_listing_under_an_unknown_domain_does_not_look_empty(site, s3, bucket, query):
    assert raw(site, s3, "GET", f"/?{query}", "", {"Host": f"{bucket}.unknown.test"}).status == 400


def test_a_listing_of_a_bucket_with_dots_does_not_look_empty_under_an_unknown_domain(site, s3):
    s3.create_bucket(Bucket="www.shop.test")
    refused = raw(site, s3, "GET", "/?delimiter=%2F", "", {"Host": "www.shop.test.unknown.test"})
    assert refused.status == 400
    assert "--domain unknown.test" in refused.text


def test_a_region_for_which_no_signature_is_valid_is_refused(site):
    for region in "eu_west", "eu.west":
        site.kv("s3", "--listen", "127.0.0.1:0", "--region", region, exits=2)


def test_a_virtual_host_under_an_unknown_domain_does_not_reach_another_bucket(site, s3, bucket, at):
    s3.put_object(**at, Body=b"kept")
    for method in "GET", "PUT", "DELETE":
        refused = raw(site, s3, method, f"/{bucket}/key", "", {"Host": "default.s3.unknown.test"})
        assert refused.status == 400
        assert "--domain s3.unknown.test" in refused.text
    assert raw(site, s3, "DELETE", f"/{bucket}/key", "", {"Host": f"{bucket}.s3.unknown.test"}).status == 400
    for own_name in "default.unknown.test", "no-bucket.s3.unknown.test":
        assert raw(site, s3, "GET", f"/{bucket}/key", "", {"Host": own_name}).text == "kept"


def test_a_gateway_can_refuse_all_host_names_that_may_contain_an_unknown_bucket(site, s3, bucket, at):
    s3.put_object(**at, Body=b"kept")
    strict = client(site.gateway("--domain", "s3.test", "--domain", "s3.a_b", "--only-domains")["endpoint"], site.key)
    for host in "no-bucket.s3.unknown.test", "default.unknown.test", "default.localhost:80":
        refused = raw(site, strict, "DELETE", f"/{bucket}/key", "", {"Host": host})
        assert (refused.status, "--domain" in refused.text) == (400, True)
        assert "--domain" in raw(site, strict, "OPTIONS", f"/{bucket}/key", "", {"Host": host}).text
    for host in "s3.test", "s3.a_b", "127.0.0.1:80", "[::1]:80", "gateway":
        assert raw(site, strict, "GET", f"/{bucket}/key", "", {"Host": host}).text == "kept"
    assert raw(site, strict, "GET", "/key", "", {"Host": f"{bucket}.s3.test"}).text == "kept"


@pytest.mark.parametrize(
    "agent", ["JetS3t/0.9.4 (Linux)", "htslib/1.16", "Hadoop 3.3, aws-sdk-java/1.12.262", "curl/8"]
)
def test_header_names_have_amazons_spelling_for_the_clients_that_need_it(site, s3, bucket, at, agent):
    s3.put_object(**at, Body=b"x", Metadata={"year": "2030"})
    names = {"Content-Length", "Content-Type", "Date", "ETag", "Last-Modified", "x-amz-meta-year"}
    if agent == "curl/8":
        names = set(map(str.lower, names))
    for method in "GET", "HEAD":
        assert names <= set(raw(site, s3, method, f"/{bucket}/key", "", {"User-Agent": agent}).headers)


def test_a_gateway_can_give_all_clients_amazons_spelling(site):
    spelling = client(site.gateway("--amazon-header-case")["endpoint"], site.key)
    assert "Content-Length" in raw(site, spelling, "GET", "/").headers


def test_a_call_that_has_lost_a_parameter_does_not_become_another(site, s3, bucket, at):
    s3.put_object(**at, Body=b"kept")
    for method, query, headers in [
        ("DELETE", "?x-id=AbortMultipartUpload", {}),
        ("PUT", "?x-id=CopyObject", {}),
        ("PUT", f"?x-amz-copy-source={bucket}%2Fother", {}),
        ("PUT", "", {"x-amz-metadata-directive": "REPLACE"}),
    ]:
        assert raw(site, s3, method, f"/{bucket}/key{query}", "", headers).status == 400
    assert s3.get_object(**at)["Body"].read() == b"kept"
    rules = {"Rules": [{"Status": "Enabled", "Expiration": {"Days": 1}}]}
    assert code(s3.put_bucket_lifecycle_configuration, Bucket=bucket, LifecycleConfiguration=rules) == "MalformedXML"


def test_versions_and_markers_are_listed_in_one_order_and_once(site, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=bucket, Key="b")
    for key in "ab":
        s3.delete_object(Bucket=bucket, Key=key)
    listing = raw(site, s3, "GET", f"/{bucket}?versions").text
    assert re.findall("<(DeleteMarker|Version)>", listing) == ["DeleteMarker", "Version"] * 2
    # The SDK for Java gives each entry the bucket's name that it has read so far.
    only_marker = raw(site, s3, "GET", f"/{bucket}?max-keys=1&versions").text
    assert only_marker.index("<Name>") < only_marker.index("<DeleteMarker>")

    first = s3.list_object_versions(Bucket=bucket, MaxKeys=2)
    s3.delete_object(Bucket=bucket, Key="a", VersionId="null")
    for marker in first["NextVersionIdMarker"], "null":
        rest = s3.list_object_versions(Bucket=bucket, KeyMarker="a", VersionIdMarker=marker)
        assert [it["Key"] for it in rest["DeleteMarkers"] + rest["Versions"]] == ["b", "b"]


def test_metadata_that_only_looks_encoded_is_kept_as_it_is(s3, at):
    metadata = {"short": "=?=", "subject": "=?ISO-8859-1?Q?Gr=FC=DFe?="}
    s3.put_object(**at, Metadata=metadata | {"plain": "=?UTF-8?Q?a_b?="})
    assert s3.head_object(**at)["Metadata"] == metadata | {"plain": "a b"}


def test_a_signature_for_the_region_of_s3cmd_is_told_the_right_one(site, s3):
    answer = raw(site, s3, "GET", "/", region="US")
    assert "<Code>AuthorizationHeaderMalformed</Code><Region>us-east-1</Region>" in answer.text


def test_a_call_with_a_parameter_that_would_be_ignored_changes_nothing(site, s3, bucket, at):
    s3.put_object(**at, Body=b"whole", Tagging="keep=yes")
    upload = s3.create_multipart_upload(**at)["UploadId"]
    source = {"x-amz-copy-source": f"{bucket}/key"}
    for method, path, headers, status in [
        ("DELETE", "key?tagging&versionid=null", {}, 501),
        ("GET", "key?annotation", {}, 501),
        ("GET", "key?v=2", {}, 200),
        ("DELETE", "key?v=2", {}, 501),
        ("PUT", f"key?PartNumber=1&upload_id={upload}", {}, 501),
        ("PUT", "key?amp%3Btagging=1", {}, 501),
        ("PUT", "key?unknown", {}, 501),
        ("PUT", f"key?partNumber=1&uploadId={upload}&x-id=UploadPartCopy", {}, 400),
        ("PUT", "copy", source | {"x-amz-copy-source-if-none-match": "Thu, 31 Jan"}, 400),
    ]:
        assert raw(site, s3, method, f"/{bucket}/{path}", "", headers).status == status, path
    assert s3.get_object_tagging(**at)["TagSet"]
    assert "Parts" not in s3.list_parts(**at, UploadId=upload)
    assert keys(s3, bucket) == ["key"]


def test_an_upload_takes_its_applications_parameter_and_a_listing_a_capital_flag(site, s3, bucket):
    assert raw(site, s3, "PUT", f"/{bucket}/key?order=17", "x").status == 200
    assert "<Owner>" in raw(site, s3, "GET", f"/{bucket}?fetch-owner=True&list-type=2").text


def test_the_habits_of_s3fs_bun_and_fog_are_accepted(site, s3, bucket, at):
    empty_file = {"x-amz-metadata-directive": "REPLACE", "x-amz-meta-mode": "33152"}
    assert raw(site, s3, "PUT", f"/{bucket}/key", "", empty_file).status == 200
    assert raw(site, s3, "PUT", f"/{bucket}/key?response-content-type=a%2Fb", "x").status == 200
    assert s3.head_object(**at, ResponseContentType="a/b")["ContentType"] == "a/b"
    headers = {
        "CacheControl": "no-cache",
        "ContentDisposition": "inline",
        "ContentEncoding": "br",
        "ContentLanguage": "de",
    }
    head = s3.head_object(**at, **{f"Response{name}": value for name, value in headers.items()})
    assert {name: head[name] for name in headers} == headers
    tagged = s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert tagged["ResponseMetadata"]["HTTPStatusCode"] == 204


def test_an_unset_date_expires_nothing(s3, bucket):
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Date": "1970-01-01T00:00:00Z"}}]}
    assert code(s3.put_bucket_lifecycle_configuration, Bucket=bucket, LifecycleConfiguration=rules) == "InvalidArgument"


def test_a_presigned_put_uses_the_headers_in_its_query(site, s3, bucket, at):
    query = "Content-MD5=XUFAKrxLKna5cZ2REBfFkg%3D%3D&Cache-Control=no-store"
    request = AWSRequest("PUT", f"{s3.meta.endpoint_url}/{bucket}/key?{query}")
    S3SigV4QueryAuth(Credentials(site.key["access_key"], site.key["secret_key"]), "s3", "us-east-1").add_auth(request)
    with pytest.raises(urllib.error.HTTPError, match="400"):
        urllib.request.urlopen(urllib.request.Request(request.url, b"other", method="PUT"))
    urllib.request.urlopen(urllib.request.Request(request.url, b"hello", method="PUT")).close()
    assert s3.head_object(**at)["CacheControl"] == "no-store"


def test_a_presigned_get_gives_no_more_than_was_signed(site, gateway, s3, at):
    def status(url, **headers):
        return urllib3.request("GET", url, headers=headers).status

    s3.put_object(**at, Body=b"0123456789")
    url = s3.generate_presigned_url("get_object", at | {"Range": "bytes=0-2"})
    assert status(url, Range="bytes=0-2") == 206
    assert status(url, Range="bytes=0-2", **{"If-Range": '"other"'}) == 403
    assert status(url, Range="bytes=0-2\N{NO-BREAK SPACE}".encode()) == 400
    v2 = client(gateway["endpoint"], site.key, signature_version="s3")
    url = v2.generate_presigned_url("get_object_attributes", at | {"ObjectAttributes": ["ObjectSize"]})
    assert (status(url), status(url.replace("?attributes&", "?"))) == (200, 400)


@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("PUT", "/key", "", {"x-amz-copy-source": "{bucket}/other", "x-amz-copy-source-version-id": "1"}),
        ("PUT", "/key", "", {"x-amz-copy-source": "{bucket}/other", "Range": "bytes=0-2"}),
        ("PUT", "/key", "abc", {"Range": "bytes=0-2"}),
        ("PUT", "/key", "3\r\nabc\r\n0\r\n\r\n", {"x-amz-decoded-content-length": "3"}),
        ("DELETE", "?lifecycle=logs", "", {}),
        ("GET", "?versions&marker=z", "", {}),
        ("GET", "?list-type=2&key-marker=z", "", {}),
    ],
)
def test_a_part_of_a_request_that_would_be_ignored_is_refused(site, s3, bucket, method, path, body, headers):
    s3.put_object(Bucket=bucket, Key="other", Body=b"0123456789")
    headers = {name: value.format(bucket=bucket) for name, value in headers.items()}
    assert raw(site, s3, method, f"/{bucket}{path}", body, headers).status in (400, 501)
    assert keys(s3, bucket) == ["other"]


def test_a_repeated_completion_is_checked_too(s3, at):
    upload = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"abc")["ETag"]
    upload["MultipartUpload"] = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    s3.complete_multipart_upload(**upload)
    assert code(s3.complete_multipart_upload, **upload, MpuObjectSize=3) is None
    assert code(s3.complete_multipart_upload, **upload, MpuObjectSize=99) == "InvalidRequest"
    assert code(s3.complete_multipart_upload, **upload, ChecksumCRC32="AAAAAA==") == "BadDigest"
    upload["MultipartUpload"]["Parts"][0]["PartNumber"] = 2
    assert code(s3.complete_multipart_upload, **upload) == "InvalidPart"


def complete_and_leave_records(site, s3, at):
    """Leaves what a gateway leaves if it dies just after the finish. Returns the upload and its list of parts."""
    upload = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"one")["ETag"]
    record, part_key = open_record(site, at["Bucket"], upload["UploadId"]), f"part/{upload['UploadId']}/00001"
    part = site.kv("get", part_key, "-b", "s3_state")
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    s3.complete_multipart_upload(**upload, MultipartUpload=parts)
    until(lambda: not site.kv("ls", part_key, "-b", "s3_state"))
    site.kv("put", "--base64-key", record, "", "-b", "s3_state")
    site.kv("put", part_key, "-", "-b", "s3_state", stdin=part)
    return upload, parts


def test_a_completed_upload_takes_no_part_although_its_record_is_left(site, s3, bucket, at):
    upload, _ = complete_and_leave_records(site, s3, at)
    assert code(s3.upload_part, **upload, PartNumber=1, Body=b"two") == "NoSuchUpload"
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)


def test_a_deleted_object_is_not_completed_again_although_its_records_are_left(site, s3, bucket, at):
    def refused_while_it_has_fragments():
        upload, parts = complete_and_leave_records(site, s3, at)
        s3.delete_object(**at)
        refusal = code(s3.complete_multipart_upload, **upload, MultipartUpload=parts)
        assert keys(s3, bucket) == []
        # A finish looks for the parts first, and fragment GC removes them about two seconds after the delete.
        assert refusal in ("NoSuchUpload", "InvalidPart")
        return upload["UploadId"] if refusal == "NoSuchUpload" else None

    refused = until(refused_while_it_has_fragments)
    assert refused not in [it["UploadId"] for it in s3.list_multipart_uploads(Bucket=bucket).get("Uploads", [])]


def test_a_user_is_never_taken_for_the_public(s3, bucket):
    grantee = {"Type": "CanonicalUser", "ID": "http://acs.amazonaws.com/groups/global/AllUsers"}
    policy = {"Grants": [{"Grantee": grantee, "Permission": "READ"}], "Owner": {"ID": "kvorum"}}
    assert code(s3.put_bucket_acl, Bucket=bucket, AccessControlPolicy=policy) == "MalformedACLError"


def test_a_part_that_is_sent_again_does_not_block_a_claimed_upload(site, s3):
    site.kv("bucket", "create", "claimed")
    until(lambda: code(s3.head_bucket, Bucket="claimed") is None)
    at = {"Bucket": "claimed", "Key": "key"}
    upload = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"one")["ETag"]
    # This is what a gateway leaves if it dies between its claim and the finish.
    record = open_record(site, "claimed", upload["UploadId"])
    site.kv("put", "--base64-key", record, "a hash of the parts", "-b", "s3_state")
    stored = site.kv("get", f"part/{upload['UploadId']}/00001", "-b", "s3_state")
    assert s3.upload_part(**upload, PartNumber=1, Body=b"one")["ETag"] == etag
    assert code(s3.upload_part, **upload, PartNumber=1, Body=b"two") == "OperationAborted"
    assert site.kv("get", f"part/{upload['UploadId']}/00001", "-b", "s3_state") == stored


def test_a_form_gets_its_location_and_version(s3, bucket, at):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    form = s3.generate_presigned_post(**at)
    fields = form["fields"] | {"x-ignore-note": "two\r\nlines", "file": "hello"}
    body = "".join(
        f'--b\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{it}\r\n' for name, it in fields.items()
    )
    headers = {"Content-Type": "multipart/form-data; boundary=b"}
    with urllib.request.urlopen(urllib.request.Request(form["url"], f"{body}--b--\r\n".encode(), headers)) as answer:
        assert answer.headers["Location"].endswith(f"/{bucket}/key")
        assert answer.headers["x-amz-version-id"] == s3.head_object(**at)["VersionId"]


def test_a_presigned_put_may_have_its_type_in_the_query(site, s3, bucket, at):
    request = AWSRequest("PUT", f"{s3.meta.endpoint_url}/{bucket}/key?Content-Type=image%2Fpng")
    S3SigV4QueryAuth(Credentials(site.key["access_key"], site.key["secret_key"]), "s3", "us-east-1").add_auth(request)
    assert urllib3.request("PUT", request.url, body=b"cat").status == 200
    assert s3.head_object(**at)["ContentType"] == "image/png"


def test_a_bucket_that_reads_one_replica_outlives_a_node():
    with Site() as site:
        site.cluster(3).kv("bucket", "create", "shop", "-r", 1)
        s3, at = client(site.gateway()["endpoint"], site.key), {"Bucket": "shop", "Key": "key"}
        s3.put_object(**at, Body=b"old")
        os.kill(site.nodes["n3"]["pid"], signal.SIGKILL)
        until(lambda: code(s3.put_object, **at, Body=b"new") is None)
        assert s3.get_object(**at)["Body"].read() == b"new"
        site.kv("bucket", "delete", "shop", "--force", "--yes", "--timeout", "60s")


def test_a_304_does_not_undo_an_overridden_header(s3, bucket):
    etag = s3.put_object(Bucket=bucket, Key="page", CacheControl="max-age=9")["ETag"]

    def header_of_304(**overrides):
        with pytest.raises(s3.exceptions.ClientError, match="304") as raised:
            s3.get_object(Bucket=bucket, Key="page", IfNoneMatch=etag, **overrides)
        return raised.value.response["ResponseMetadata"]["HTTPHeaders"].get("cache-control")

    assert header_of_304() == "max-age=9"
    assert header_of_304(ResponseCacheControl="no-cache") == "no-cache"


def test_a_cache_learns_that_a_response_without_cors_headers_depends_on_the_origin(s3, bucket):
    s3.put_object(Bucket=bucket, Key="font")
    for read in s3.get_object, s3.head_object:
        assert read(Bucket=bucket, Key="font")["ResponseMetadata"]["HTTPHeaders"]["vary"] == "Origin"


def test_the_result_of_a_copy_has_the_namespace(site, s3, bucket, at):
    s3.put_object(**at)
    copied = raw(site, s3, "PUT", f"/{bucket}/copy", headers={"x-amz-copy-source": f"{bucket}/key"})
    assert '<CopyObjectResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">' in copied.text


def test_a_get_of_an_uploaded_part_does_not_become_a_listing(site, s3, bucket, at):
    upload = s3.create_multipart_upload(**at)["UploadId"]
    assert raw(site, s3, "GET", f"/{bucket}/key?part=&partNumber=1&uploadId={upload}").status == 501


def test_a_bucket_takes_a_thousand_lifecycle_rules(s3, bucket):
    rule = {"Status": "Enabled", "Expiration": {"Days": 9000}}
    rules = [rule | {"ID": f"{n:0100}", "Filter": {"Prefix": f"{n:0200}/"}} for n in range(1000)]
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == rules
    s3.delete_bucket_lifecycle(Bucket=bucket)


def test_a_batch_of_deletes_does_not_deny_a_bucket_that_was_created_again(site, s3, bucket):
    for _ in range(3):
        s3.put_object(Bucket=bucket, Key="key")
        site.kv("bucket", "delete", bucket, "--force")
        site.kv("bucket", "create", bucket, "--rule", "consensus")
        answer = raw(site, s3, "POST", f"/{bucket}?delete", "<Delete><Object><Key>key</Key></Object></Delete>")
        assert "NoSuchBucket" not in answer.text


def test_a_template_that_was_not_rendered_is_no_empty_prefix(site, s3, bucket):
    rule = "<Filter><Prefix><?php echo $p ?></Prefix></Filter><Status>Enabled</Status><Expiration><Days>1</Days></Expiration>"
    document = f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>"
    assert "processing instruction" in raw(site, s3, "PUT", f"/{bucket}?lifecycle", document).text


def test_a_listing_has_its_elements_in_the_order_that_zs3_reads(site, s3, bucket):
    for key in "a", "b/c", "d":
        s3.put_object(Bucket=bucket, Key=key)
    listing = ElementTree.fromstring(raw(site, s3, "GET", f"/{bucket}?delimiter=%2F&max-keys=2").text)
    names = " ".join(child.tag.partition("}")[2] for child in listing)
    assert names == "Name Prefix Marker NextMarker MaxKeys Delimiter IsTruncated Contents CommonPrefixes"


def test_zs3_gets_buckets_without_their_region(site, s3, bucket):
    assert "<BucketRegion>" in raw(site, s3, "GET", "/").text
    listed = raw(site, s3, "GET", "/", headers={"User-Agent": "Drakma/2.0.10 (SBCL 2.2.9)"}).text
    assert f"<Name>{bucket}</Name>" in listed
    assert "<BucketRegion>" not in listed


def test_terraform_gets_a_code_whose_message_it_shows_at_the_limit_of_versions(site, s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for _ in range(1000):
        s3.put_object(Bucket=bucket, Key="lock")
    for agent, expected in ("APN/1.0 OpenTofu/1.10.0", "TooManyVersions"), ("other", "InvalidRequest"):
        answer = raw(site, s3, "PUT", f"/{bucket}/lock", "x", {"User-Agent": agent}).text
        assert f"<Code>{expected}</Code>" in answer
        assert "1,000 versions" in answer


def test_minio_js_gets_the_status_that_it_needs_after_tagging_a_bucket(site, s3, bucket):
    agent = {"User-Agent": "MinIO (linux; x64) minio-js/8.0.5"}
    assert raw(site, s3, "PUT", f"/{bucket}?tagging", "<Tagging><TagSet/></Tagging>", agent).status == 200
