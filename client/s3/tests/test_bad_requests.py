"""Oversized, truncated, slow and wrongly signed requests get S3's error and store nothing."""

import base64
import contextlib
import email.utils
import hashlib
import hmac
import http.client
import json
import re
import select
import signal
import socket
import zlib
from urllib.parse import quote, urlencode, urlsplit

import pytest
import urllib3
from botocore.auth import HmacV1Auth, S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from harness import KV, MIB, client, code, peak_mib, raw, until

UNSIGNED_CHUNKS, SIGNED_CHUNKS = "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
HELLO = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-decoded-content-length": "5"}


def begin(url, headers, length, method="PUT"):
    """Sends the head of a request, and returns the socket."""
    url = urlsplit(url)
    lines = "".join(
        f"{name}: {value}\r\n" for name, value in ({"host": url.netloc, "content-length": length} | headers).items()
    )
    connection = socket.create_connection(("127.0.0.1", url.port), timeout=120)
    connection.sendall(f"{method} {url.path}?{url.query} HTTP/1.1\r\n{lines}\r\n".encode())
    return connection


def end(connection, body=b""):
    """Sends the body, and returns the error code or else the status."""
    with connection:
        connection.sendall(body)
        (response := http.client.HTTPResponse(connection)).begin()
        return next(iter(re.findall("<Code>(.*)</Code>", response.read().decode())), response.status)


def signed(site, url, headers, payload="UNSIGNED-PAYLOAD"):
    signer = S3SigV4Auth(Credentials(site.key["access_key"], site.key["secret_key"]), "s3", "us-east-1")
    signer.payload = lambda _: payload
    signer.add_auth(request := AWSRequest("PUT", url, headers))
    return dict(request.headers)


def trailer(data):
    return b"0\r\nx-amz-checksum-crc32:%s\r\n\r\n" % base64.b64encode(zlib.crc32(data).to_bytes(4))


REFUSED = {
    "end between chunks": (HELLO, UNSIGNED_CHUNKS, b"5\r\nhello\r\n", "IncompleteBody"),
    "no trailer": (HELLO, UNSIGNED_CHUNKS, b"5\r\nhello\r\n0\r\n\r\n", "IncompleteBody"),
    "too few bytes": (HELLO, UNSIGNED_CHUNKS, b"2\r\nhe\r\n" + trailer(b"he"), "IncompleteBody"),
    "wrong trailer": (HELLO, UNSIGNED_CHUNKS, b"5\r\nhello\r\n" + trailer(b"jello"), "BadDigest"),
    "huge signed chunk": (HELLO, SIGNED_CHUNKS, b"1000001;chunk-signature=%064d\r\n" % 0, "EntityTooLarge"),
    "wrong chunk signature": (
        HELLO,
        SIGNED_CHUNKS,
        b"5;chunk-signature=%064d\r\nhello\r\n" % 0,
        "SignatureDoesNotMatch",
    ),
    "over 5 GiB": (HELLO | {"x-amz-decoded-content-length": str(6 << 30)}, UNSIGNED_CHUNKS, b"5", "EntityTooLarge"),
    "wrong hash": ({}, "0" * 64, bytes(2 * MIB), "XAmzContentSHA256Mismatch"),
    "wrong MD5": ({"content-md5": "A" * 22 + "=="}, "UNSIGNED-PAYLOAD", bytes(2 * MIB), "BadDigest"),
    "long metadata": ({"x-amz-meta-a": "a" * 5000}, "UNSIGNED-PAYLOAD", b"", "MetadataTooLarge"),
    "encryption": ({"x-amz-server-side-encryption": "AES256"}, "UNSIGNED-PAYLOAD", b"", "NotImplemented"),
    "unknown checksum": ({"x-amz-checksum-sha512": "AA=="}, "UNSIGNED-PAYLOAD", b"", "NotImplemented"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_bad_put_stores_nothing(site, s3, gateway, bucket, at, case):
    (headers, payload, body, expected), url = REFUSED[case], f"{gateway['endpoint']}/{bucket}/key"
    assert end(begin(url, signed(site, url, headers, payload), len(body)), body) == expected
    assert code(s3.head_object, **at) == "404"
    until(lambda: b"key" not in site.kv("uploads", "ls", "-b", bucket))


def test_bad_xml_bodies_and_unknown_subresources_change_nothing(site, s3, gateway, bucket, at):
    s3.put_object(**at, Body=b"kept")
    body, url = (
        b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>",
        f"{gateway['endpoint']}/{bucket}/key?tagging",
    )
    assert end(begin(url, signed(site, url, {"content-md5": "A" * 22 + "=="}), len(body)), body) == "BadDigest"
    assert end(begin(url, signed(site, url, {}, "0" * 64), len(body)), body) == "XAmzContentSHA256Mismatch"
    assert end(begin(url, {}, 1 << 30)) == "MaxMessageLengthExceeded"
    assert end(begin(url + "2", signed(site, url + "2", {}), 0)) == "NotImplemented"
    assert (s3.get_object_tagging(**at)["TagSet"], s3.head_object(**at)["ContentLength"]) == ([], 4)


@pytest.mark.parametrize(("version", "refusal"), [("s3v4", "AccessDenied"), ("s3", "SignatureDoesNotMatch")])
@pytest.mark.parametrize("style", ["path", "virtual"])
def test_a_presigned_put_allows_only_itself(site, s3, gateway, bucket, at, version, refusal, style):
    endpoint = gateway["endpoint"].replace("127.0.0.1", "localhost")
    url = client(endpoint, site.key, signature_version=version, s3={"addressing_style": style}).generate_presigned_url(
        "put_object", at
    )
    assert (bucket in urlsplit(url).netloc) == (style == "virtual")
    s3.put_object(Bucket=bucket, Key="secret", Body=b"secret")
    assert end(begin(url, {"x-amz-copy-source": f"{bucket}/secret"}, 0)) == refusal
    assert end(begin(f"{url}&x-amz-copy-source={bucket}/secret", {}, 0)) == "SignatureDoesNotMatch"
    assert end(begin(url.replace("/key", "/secret"), {}, 0)) == "SignatureDoesNotMatch"
    assert end(begin(f"{url}&acl&acl", {}, 0)) == "InvalidArgument"
    assert end(begin(url, {}, 2), b"ok") == 200
    assert s3.get_object(**at)["Body"].read() == b"ok"


def test_a_form_is_bounded_and_follows_its_policy(s3, bucket):
    form = s3.generate_presigned_post(bucket, "in/${filename}")
    for fields, expected in [({"acl": "public-read"}, "AccessDenied"), ({"key": "out"}, "AccessDenied"), ({}, 204)]:
        body, kind = urllib3.encode_multipart_formdata(form["fields"] | fields | {"file": ("a.txt", b"hello")})
        assert end(begin(form["url"], {"content-type": kind}, len(body), "POST"), body) == expected
    assert s3.get_object(Bucket=bucket, Key="in/a.txt")["Body"].read() == b"hello"
    assert end(begin(form["url"], {"content-type": kind}, 17 * MIB, "POST")) == "EntityTooLarge"


def test_a_refused_form_stores_nothing(s3, bucket, at):
    form = s3.generate_presigned_post(bucket, "key", Conditions=[["starts-with", "$success_action_redirect", ""]])
    for redirect, headers, expected in [
        ("http://example.com/", {"if-none-match": "*"}, "NotImplemented"),
        ("http://example.com/", {"x-amz-server-side-encryption": "AES256"}, "InvalidArgument"),
        ("http://example.com/", {"content-md5": "AAAAAAAAAAAAAAAAAAAAAA=="}, "InvalidArgument"),
        ("http://example.com:99999/", {}, "InvalidArgument"),
        ("http://example.com/a\tb", {}, "InvalidArgument"),
    ]:
        fields = form["fields"] | {"success_action_redirect": redirect, "file": ("a", b"hello")}
        body, kind = urllib3.encode_multipart_formdata(fields)
        assert end(begin(form["url"], headers | {"content-type": kind}, len(body), "POST"), body) == expected
    assert code(s3.head_object, **at) == "404"


@pytest.mark.parametrize(
    ("query", "fields", "part_header", "expected"),
    [
        ("?partNumber=1&uploadId=a", {}, b"", "NotImplemented"),
        ("", {"x-amz-copy-source": "a/b"}, b"", "NotImplemented"),
        ("", {}, b"If-None-Match: *\r\n", "NotImplemented"),
        ("", {}, b"Content-Range: bytes 0-4/9\r\n", "NotImplemented"),
        ("", {}, b"Content-MD5: AAAAAAAAAAAAAAAAAAAAAA==\r\n", "BadDigest"),
        ("", {}, b"x-amz-checksum-crc32: AAAAAA==\r\n", "InvalidArgument"),
        ("?partner=17", {}, b"Content-MD5: XUFAKrxLKna5cZ2REBfFkg==\r\n", 204),
    ],
)
def test_a_form_refuses_what_it_would_ignore(s3, bucket, query, fields, part_header, expected):
    form = s3.generate_presigned_post(bucket, "key", fields, [fields] if fields else None)
    body, kind = urllib3.encode_multipart_formdata(form["fields"] | {"file": ("a", b"hello")})
    body = body.replace(b'filename="a"\r\n', b'filename="a"\r\n' + part_header)
    assert end(begin(form["url"] + query, {"content-type": kind}, len(body), "POST"), body) == expected


def test_forms_that_have_hardly_begun_take_little_memory(site, bucket):
    gateway = site.gateway()
    url, headers = f"{gateway['endpoint']}/{bucket}", {"content-type": "multipart/form-data; boundary=b"}
    before = peak_mib(gateway["process"].pid)
    forms = [begin(url, headers, 3 * MIB, "POST") for _ in range(200)]
    for form in forms:
        form.send(bytes(4096))
    client(gateway["endpoint"], site.key).head_bucket(Bucket=bucket)
    assert peak_mib(gateway["process"].pid) - before < 160
    for form in forms:
        form.close()


def test_one_huge_unsigned_chunk_is_not_buffered(site, bucket):
    gateway, data = site.gateway(), bytes(256 * MIB)
    url, body = f"{gateway['endpoint']}/{bucket}/key", b"%x\r\n%s\r\n%s" % (len(data), data, trailer(data))
    headers = signed(site, url, HELLO | {"x-amz-decoded-content-length": str(len(data))}, UNSIGNED_CHUNKS)
    before = peak_mib(gateway["process"].pid)
    assert end(begin(url, headers, len(body)), body) == 200
    assert peak_mib(gateway["process"].pid) - before < 160


def test_slow_and_vanishing_clients_are_dropped(site, s3, bucket, at):
    url = f"{site.gateway('--idle-timeout', '1s')['endpoint']}/{bucket}/key"
    with begin(url, signed(site, url, {}), 9 * MIB) as vanishing:
        vanishing.sendall(bytes(8 * MIB))
    slow = begin(url, signed(site, url, {}), 1000)
    while not select.select([slow], [], [], 0.2)[0]:
        slow.send(b"x")
    assert end(slow) == "RequestTimeout"
    with socket.create_connection(("127.0.0.1", urlsplit(url).port), timeout=60) as silent:
        silent.send(b"PUT / HTTP/1.1\r\n")
        assert b"200" not in silent.makefile("rb").read()[:13]
    until(lambda: b"key" not in site.kv("uploads", "ls", "-b", bucket))
    assert code(s3.head_object, **at) == "404"


def test_a_stopping_gateway_finishes_its_requests(site, bucket):
    gateway = site.gateway()
    url = f"{gateway['endpoint']}/{bucket}/key"
    put = begin(url, signed(site, url, {}) | {"expect": "100-continue"}, 2)
    assert b" 100 " in put.recv(100)
    gateway["process"].terminate()
    assert (end(put, b"ok"), gateway["process"].wait()) == (200, 0)


@pytest.mark.parametrize(
    ("size", "headers"), [(MIB, ""), (MIB + 1, 'Range: bytes=0-0\r\nIf-Range: "outdated"\r\n')], ids=["small", "range"]
)
def test_slow_readers_hold_bounded_memory_and_slow_forms_block_no_download(site, s3, bucket, at, size, headers):
    gateway = site.gateway("--public-acls")
    s3.put_object(**at, Body=bytes(size), ACL="public-read")
    url, port = f"{gateway['endpoint']}/{bucket}/key", urlsplit(gateway["endpoint"]).port
    with contextlib.ExitStack() as clients:
        for _ in range(16):
            form = begin(f"{gateway['endpoint']}/{bucket}", {"content-type": "multipart/form-data"}, 16 * MIB, "POST")
            clients.enter_context(form).sendall(bytes(1_000))
        served = 0
        while served < 300:
            # Loopback's usual buffers would take the whole object.
            reader = clients.enter_context(socket.socket())
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
            reader.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
            reader.connect(("127.0.0.1", port))
            reader.sendall(f"GET {urlsplit(url).path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n".encode())
            if not select.select([reader], [], [], 25 if served < 200 else 1)[0]:
                break
            served += 1
        assert 200 <= served <= 240, "unsigned downloads may take 240 MiB"
        assert code(client(gateway["endpoint"], site.key).get_object, **at) is None


def test_an_unusable_certificate_or_key_is_refused_with_its_cause(site):
    site.tls()
    site.run("openssl", "pkcs8", "-topk8", "-in", "s3.key", "-passout", "pass:secret", "-out", "locked.key")
    for curve in "P-256", "P-521":
        site.run("openssl", "genpkey", "-algorithm", "ec", "-pkeyopt", f"ec_paramgen_curve:{curve}", "-out", curve)
    for key, cause in {"locked.key": b"encrypted", "P-521": b"P-384", "P-256": b"first", "/dev/zero": b"1 MiB"}.items():
        assert cause in site.run(KV, "s3", "--tls-cert", "s3.pem", "--tls-key", key, exits=2).stderr


def test_a_form_checks_each_content_type_and_is_never_read_as_chunks(s3, bucket):
    form = s3.generate_presigned_post(bucket, "image", Conditions=[["starts-with", "$Content-Type", "image/"]])
    for media, expected in ("image/png,text/html", "AccessDenied"), ("image/png", 204):
        body, kind = urllib3.encode_multipart_formdata(
            form["fields"] | {"Content-Type": media, "file": ("a", b"hello")}
        )
        assert end(begin(form["url"], {"content-type": kind}, len(body), "POST"), body) == expected
    body, headers = b"5\r\nhello\r\n0\r\n\r\n", {"content-type": kind, "x-amz-content-sha256": UNSIGNED_CHUNKS}
    assert end(begin(form["url"], headers, len(body), "POST"), body) == "MalformedPOSTRequest"


def test_a_v2_url_cannot_hide_its_version(site, s3, at):
    s3.put_object(**at, Body=b"x")
    v2 = client(s3.meta.endpoint_url, site.key, signature_version="s3")
    url = v2.generate_presigned_url("get_object", at | {"VersionId": "null", "ResponseContentType": "a"})
    hidden = url.replace("versionId=null&", "").replace("type=a", "type=a%26versionId%3Dnull")
    assert [end(begin(it, {}, 0, "GET")) for it in (url, hidden)] == [200, "InvalidArgument"]


def test_blanks_that_a_v2_signature_does_not_cover_have_no_effect(site, s3, at):
    v2 = client(s3.meta.endpoint_url, site.key, signature_version="s3")
    url = v2.generate_presigned_url("put_object", at | {"Tagging": "class=temp"})
    assert end(begin(url.replace("temp", "temp%C2%A0"), {}, 1), b"x") == "InvalidArgument"
    assert end(begin(url.replace("temp", "temp%20"), {}, 1), b"x") == 200
    assert s3.get_object_tagging(**at)["TagSet"] == [{"Key": "class", "Value": "temp"}]


def test_a_put_that_is_not_presigned_takes_no_headers_in_its_query(site, s3, at):
    url = f"{s3.meta.endpoint_url}/{at['Bucket']}/{at['Key']}?x-amz-object-lock-mode=COMPLIANCE"
    assert end(begin(url, signed(site, url, {}), 1), b"x") == "InvalidArgument"
    assert code(s3.get_object, **at) == "NoSuchKey"


@pytest.mark.parametrize("damage", ["line", "begin", "der", "label"])
def test_a_chain_with_a_damaged_issuer_is_refused(site, damage):
    site.tls()
    whole = (site.dir / "s3.pem").read_bytes()
    lines = whole.splitlines(keepends=True)
    issuer = {
        "line": b"".join(lines[:2] + lines[3:]),
        "begin": whole[1:],
        "label": whole.replace(b"CERTIFICATE", b"TRUSTED CERTIFICATE"),
        "der": base64.b64decode(b"".join(lines[1:-1])),
    }
    (site.dir / "chain.pem").write_bytes(whole + issuer[damage])
    assert b"chain.pem" in site.run(KV, "s3", "--tls-cert", "chain.pem", "--tls-key", "s3.key", exits=2).stderr


@pytest.mark.parametrize("name", ["cors", "lifecycle"])
def test_a_parameter_of_a_put_may_have_the_name_of_a_bucket_setting(site, s3, bucket, at, name):
    assert raw(site, s3, "PUT", f"/{bucket}/key?{name}=1", "hello").status == 200
    assert s3.get_object(**at)["Body"].read() == b"hello"


@pytest.mark.parametrize(
    ("method", "query", "headers"),
    [
        ("DELETE", "?x-amz-version-id=01", {}),
        ("DELETE", "", {"x-amz-version-id": "01"}),
        ("DELETE", "", {"x-amz-if-match-last-modified": "Sat, 01 Jan 2000 00:00:00 GMT"}),
        ("DELETE", "", {"x-amz-copy-source": "{}/other"}),
        ("PUT", "", {"x-amz-copy-source": "{}/other", "x-amz-checksum-crc32": "AAAAAQ=="}),
        ("PUT", "?If-None-Match=%2A", {}),
        ("PUT", "", {"if-none-match": '""abc""'}),
        ("PUT", "", {"if-none-match": '"abc" "def"'}),
        ("PUT", "", {"x-amz-copy-source": "{}/other", "x-amz-copy-source-if-matches": '"no"'}),
    ],
)
def test_a_misplaced_version_or_condition_changes_nothing(site, s3, bucket, at, method, query, headers):
    s3.put_object(**at, Body=b"old")
    s3.put_object(Bucket=bucket, Key="other")
    headers = {name: value.format(bucket) for name, value in headers.items()}
    answer = raw(site, s3, method, f"/{bucket}/key{query}", headers=headers)
    assert answer.status in (400, 501)
    assert "as a header" not in answer.text
    assert s3.get_object(**at)["Body"].read() == b"old"


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_an_override_that_is_no_header_is_refused(site, s3, bucket, at, method):
    s3.put_object(**at)
    assert raw(site, s3, method, f"/{bucket}/key?response-content-type=a%0Ab").status == 400


def test_a_copy_or_delete_with_a_body_changes_nothing(site, s3, bucket, at):
    s3.put_object(**at, Body=b"old")
    s3.put_object(Bucket=bucket, Key="other")
    assert raw(site, s3, "PUT", f"/{bucket}/key", "new", {"x-amz-copy-source": f"{bucket}/other"}).status == 400
    assert raw(site, s3, "DELETE", f"/{bucket}/key", "<Delete/>").status == 400
    assert raw(site, s3, "PUT", f"/{bucket}/key", "new", {"if-none-match": '"*"'}).status == 412
    assert s3.get_object(**at)["Body"].read() == b"old"


@pytest.mark.parametrize("body", [b"", b"hello"])
def test_an_announced_sha256_is_checked_with_a_v2_signature(site, s3, bucket, at, body):
    url = f"{s3.meta.endpoint_url}/{bucket}/key"
    for digest, expected in [("0" * 64, "BadDigest"), (hashlib.sha256(body).hexdigest(), 200)]:
        assert code(s3.head_object, **at) == "404"
        request = AWSRequest("PUT", url, {"x-amz-content-sha256": digest})
        HmacV1Auth(Credentials(site.key["access_key"], site.key["secret_key"])).add_auth(request)
        assert end(begin(url, dict(request.headers), len(body)), body) == expected


def test_a_checksum_type_is_read_in_any_case(s3, at):
    upload = s3.create_multipart_upload(**at, ChecksumAlgorithm="CRC32", ChecksumType="full_object")["UploadId"]
    etag = s3.upload_part(**at, UploadId=upload, PartNumber=1, Body=b"hello", ChecksumAlgorithm="CRC32")["ETag"]
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    done = s3.complete_multipart_upload(**at, UploadId=upload, MultipartUpload=parts, ChecksumType="full_object")
    assert done["ChecksumType"] == "FULL_OBJECT"


def test_a_put_that_names_an_algorithm_needs_its_checksum(site, s3, bucket, at):
    s3.put_object(**at, Body=b"old")
    upload = s3.create_multipart_upload(**at)["UploadId"]
    for query in "", f"?partNumber=1&uploadId={upload}":
        answer = raw(site, s3, "PUT", f"/{bucket}/key{query}", "new", {"x-amz-sdk-checksum-algorithm": "CRC32"})
        assert answer.status == 400
    assert s3.get_object(**at)["Body"].read() == b"old"
    canned = {"x-amz-sdk-checksum-algorithm": "CRC32", "x-amz-acl": "private"}
    assert raw(site, s3, "PUT", f"/{bucket}/key?acl", "", canned).status == 200
    # A presigned URL covers the algorithm's header, and admits no checksum beside it.
    url = s3.generate_presigned_url("put_object", at | {"ChecksumAlgorithm": "SHA256"})
    assert end(begin(url, {"x-amz-sdk-checksum-algorithm": "SHA256"}, 3), b"new") == 200


def test_a_url_that_was_presigned_for_an_empty_body_says_so(site, s3, bucket):
    empty = quote(base64.b64encode(hashlib.sha256().digest()), safe="")
    path = f"/{bucket}/key?x-amz-sdk-checksum-algorithm=SHA256&x-amz-checksum-sha256={empty}"
    request = AWSRequest("PUT", s3.meta.endpoint_url + path)
    S3SigV4QueryAuth(Credentials(site.key["access_key"], site.key["secret_key"]), "s3", "us-east-1").add_auth(request)
    answer = urllib3.request("PUT", request.url, body=b"new")
    assert answer.status == 400
    assert b"that of an empty body" in answer.data
    assert end(begin(request.url, {}, 0)) == 200


def test_a_checksum_that_would_not_be_verified_is_refused(site, s3, bucket, at):
    s3.put_object(**at, Body=b"old")
    other = hashlib.sha256(b"other")
    assert raw(site, s3, "PUT", f"/{bucket}/key?X-Amz-Content-Sha256={other.hexdigest()}", "new").status == 400
    keys = "<Delete><Object><Key>key</Key></Object></Delete>"
    assert raw(site, s3, "POST", f"/{bucket}?delete", keys, {"x-amz-sdk-checksum-algorithm": "CRC32"}).status == 400
    headers = {"x-amz-content-sha256": base64.b64encode(other.digest()).decode()}
    request = AWSRequest("PUT", f"{s3.meta.endpoint_url}/{bucket}/key", headers)
    HmacV1Auth(Credentials(site.key["access_key"], site.key["secret_key"])).add_auth(request)
    assert end(begin(request.url, dict(request.headers), 3), b"new") == "InvalidArgument"
    assert s3.get_object(**at)["Body"].read() == b"old"


def test_a_checksum_in_an_http_trailer_is_refused(site, s3, bucket):
    assert raw(site, s3, "PUT", f"/{bucket}/key", "new", {"trailer": "x-amz-checksum-crc32"}).status == 501


def test_a_policy_with_a_condition_beside_its_conditions_is_refused(site, s3, bucket, at):
    policy = {"expiration": "2099-01-01T00:00:00Z", "conditions": [{"bucket": bucket}, {"key": "key"}]}
    for members, expected in [({"content-length-range": [0, 1]}, "InvalidPolicyDocument"), ({}, 204)]:
        assert code(s3.head_object, **at) == "404"
        encoded = base64.b64encode(json.dumps(policy | members).encode())
        signature = base64.b64encode(hmac.digest(site.key["secret_key"].encode(), encoded, "sha1"))
        fields = {"key": "key", "AWSAccessKeyId": site.key["access_key"], "policy": encoded, "signature": signature}
        body, kind = urllib3.encode_multipart_formdata(fields | {"file": ("a", b"hello")})
        url = f"{s3.meta.endpoint_url}/{bucket}"
        assert end(begin(url, {"content-type": kind}, len(body), "POST"), body) == expected


def test_an_unknown_subresource_of_a_bucket_is_no_listing(site, s3, bucket):
    assert raw(site, s3, "GET", f"/{bucket}?default-storage-class=").status == 501
    assert raw(site, s3, "GET", f"/{bucket}?delimiter=&marker=&prefix=").status == 200


def test_a_request_for_two_settings_is_refused(site, s3, bucket):
    assert raw(site, s3, "DELETE", f"/{bucket}?cors&lifecycle").status == 501


def test_a_grant_to_a_user_with_the_uri_of_everyone_is_refused(site, s3, bucket, at):
    s3.put_object(**at)
    everyone = {"URI": "http://acs.amazonaws.com/groups/global/AllUsers"}
    for grantee in {"Type": "CanonicalUser"}, {"Type": "Group", "ID": "someone"}:
        policy = {"Grants": [{"Grantee": grantee | everyone, "Permission": "READ"}]}
        assert code(s3.put_object_acl, **at, AccessControlPolicy=policy) == "MalformedACLError"


def test_a_setting_that_xml_cannot_return_is_refused(s3, bucket, at):
    rule = {"Status": "Enabled", "Filter": {"Prefix": "data\backup"}, "Expiration": {"Days": 9}}
    configuration = {"Bucket": bucket, "LifecycleConfiguration": {"Rules": [rule]}}
    assert code(s3.put_bucket_lifecycle_configuration, **configuration) == "MalformedXML"
    assert code(s3.put_object, **at, Tagging="name=%EF%BF%BF") == "InvalidTag"


def test_a_gateway_without_a_terminal_outlives_sighup(site, bucket):
    gateway = site.gateway()
    gateway["process"].send_signal(signal.SIGHUP)
    until(lambda: "signal ignored" in (site.dir / "log").read_text())
    assert code(client(gateway["endpoint"], site.key).head_bucket, Bucket=bucket) is None


def test_a_policy_in_wrapped_base64_is_refused_with_that_cause(s3, bucket):
    form = s3.generate_presigned_post(bucket, "key")
    wrapped = base64.encodebytes(base64.b64decode(form["fields"]["policy"]))
    body, kind = urllib3.encode_multipart_formdata(form["fields"] | {"policy": wrapped, "file": ("a", b"hello")})
    with begin(form["url"], {"content-type": kind}, len(body), "POST") as connection:
        connection.sendall(body)
        (response := http.client.HTTPResponse(connection)).begin()
        assert b"field policy has a line break" in response.read()


def test_a_part_that_ends_after_its_upload_is_refused(site, s3, bucket, at):
    upload = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"first")["ETag"]
    url = f"{s3.meta.endpoint_url}/{bucket}/key?partNumber=1&uploadId={upload['UploadId']}"
    late = begin(url, signed(site, url, {}) | {"expect": "100-continue"}, 6)
    assert b" 100 " in late.recv(1_000)
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert end(late, b"second") == "NoSuchUpload"
    assert s3.get_object(**at)["Body"].read() == b"first"


def send_chunked(url, headers, chunks, method="PUT"):
    """Sends a body without a length, and returns the error code or else the status."""
    url = urlsplit(url)
    head = {"host": url.netloc, "transfer-encoding": "chunked"} | headers
    connection = socket.create_connection(("127.0.0.1", url.port), timeout=120)
    lines = "".join(f"{name}: {value}\r\n" for name, value in head.items())
    return end(connection, f"{method} {url.path}?{url.query} HTTP/1.1\r\n{lines}\r\n".encode() + chunks)


def test_a_copy_or_delete_in_chunks_must_be_empty(s3, bucket, at):
    s3.put_object(Bucket=bucket, Key="source", Body=b"source")
    s3.put_object(**at, Body=b"old")
    copy = s3.generate_presigned_url("copy_object", at | {"CopySource": f"{bucket}/source"})
    source, delete = {"x-amz-copy-source": f"{bucket}/source"}, s3.generate_presigned_url("delete_object", at)
    assert send_chunked(copy, source, b"3\r\nnew\r\n0\r\n\r\n") == "InvalidRequest"
    assert send_chunked(delete, {}, b"3\r\nnew\r\n0\r\n\r\n", "DELETE") == "InvalidRequest"
    assert s3.get_object(**at)["Body"].read() == b"old"
    assert send_chunked(copy, source, b"0\r\n\r\n") == 200
    assert send_chunked(delete, {}, b"0\r\n\r\n", "DELETE") == 204


def test_no_checksum_is_ignored(site, s3, bucket, at):
    s3.put_object(Bucket=bucket, Key="source")
    wrong_md5 = base64.b64encode(hashlib.md5(b"other").digest()).decode()
    put = s3.generate_presigned_url("put_object", at)
    assert send_chunked(put, {}, b"3\r\nnew\r\n0\r\nx-amz-checksum-crc32: AAAAAA==\r\n\r\n") == "NotImplemented"
    url = f"{s3.meta.endpoint_url}/{bucket}/key"
    body = b"5\r\nhello\r\n%scontent-md5:%s\r\n\r\n" % (trailer(b"hello")[:-2], wrong_md5.encode())
    assert end(begin(url, signed(site, url, HELLO, UNSIGNED_CHUNKS), len(body)), body) == "BadDigest"
    copy = {"x-amz-copy-source": f"{bucket}/source", "content-md5": wrong_md5}
    assert raw(site, s3, "PUT", f"/{bucket}/key", headers=copy).status == 501
    assert code(s3.head_object, **at) == "404"


def test_a_signed_body_that_was_lost_is_the_clients_fault(site, s3, bucket):
    url = f"{s3.meta.endpoint_url}/{bucket}-new"
    assert end(begin(url, signed(site, url, {}, hashlib.sha256(b"lost").hexdigest()), 0)) == "XAmzContentSHA256Mismatch"


@pytest.mark.parametrize(
    "query", ["start-after=a", "continuation-token=a", "list-type=2&marker=a", "KeyMarker=a&uploads="]
)
def test_a_listing_refuses_the_position_of_the_other_version(site, s3, bucket, query):
    assert raw(site, s3, "GET", f"/{bucket}?{query}").status == 400


@pytest.mark.parametrize("star", ['"*", "*"', '"*",', 'W/"*"', '"abc", *'])
def test_a_star_among_etags_does_not_let_a_put_overwrite(site, s3, bucket, at, star):
    s3.put_object(**at, Body=b"old")
    assert raw(site, s3, "PUT", f"/{bucket}/key", "new", {"if-none-match": star}).status == 400
    assert s3.get_object(**at)["Body"].read() == b"old"


def test_a_v2_signature_is_checked_with_each_kind_of_date(site, s3, bucket, at):
    s3.put_object(**at, Body=b"secret")
    path, now = f"/{bucket}/key", email.utils.formatdate().replace("-0000", "+0000")

    def signature(*lines, secret=site.key["secret_key"]):
        return base64.b64encode(
            hmac.digest(secret.encode(), "\n".join(["GET", "", "", *lines]).encode(), "sha1")
        ).decode()

    def get(headers, signed):
        authorization = {"authorization": f"AWS {site.key['access_key']}:{signed}"}
        return end(begin(s3.meta.endpoint_url + path, headers | authorization, 0, "GET"))

    assert get({"date": now}, signature(now, path)) == 200
    assert get({"x-amz-date": now}, signature("", f"x-amz-date:{now}", path)) == 200
    for wrong in "", signature(now, path, secret="other"), signature(now, f"{path}/"), signature(now, f"{path}2"):
        assert get({"date": now}, wrong) == "SignatureDoesNotMatch"
    encoded = f"/{bucket}%2Fkey"
    of_folder = {"date": now, "authorization": f"AWS {site.key['access_key']}:{signature(now, f'{encoded}/')}"}
    assert end(begin(s3.meta.endpoint_url + encoded, of_folder, 0, "GET")) == "SignatureDoesNotMatch"
    for expires, signed, expected in (2**38, 2**38, 200), (1, 1, "AccessDenied"), (2**32, 1, "SignatureDoesNotMatch"):
        query = {
            "AWSAccessKeyId": site.key["access_key"],
            "Expires": expires,
            "Signature": signature(str(signed), path),
        }
        assert end(begin(f"{s3.meta.endpoint_url}{path}?{urlencode(query)}", {}, 0, "GET")) == expected


def test_errors_of_the_library_say_what_to_do(site, s3, bucket):
    assert raw(site, s3, "GET", f"/{bucket}?max-keys=%01").status == 400
    assert "3 to 63 lowercase" in raw(site, s3, "GET", "/My_Bucket").text
    assert raw(site, s3, "GET", f"/{bucket}?events=all&prefix=a").status == 501


def test_the_access_log_names_the_error_of_a_head(site, s3, bucket, at):
    s3.put_object(**at, Body=b"x")
    refused = raw(site, s3, "HEAD", "/My_Bucket").headers["x-amz-request-id"]

    def is_logged():
        return any(refused in it and "InvalidBucketName" in it for it in (site.dir / "log").read_text().splitlines())

    until(is_logged)
    assert urllib3.request("HEAD", s3.generate_presigned_url("get_object", at)).status == 403


def test_the_list_of_signed_headers_may_have_any_order(site, s3, bucket):
    url = f"{s3.meta.endpoint_url}/{bucket}/key"
    headers = signed(site, url, {})
    [names] = re.findall("SignedHeaders=([^,]*)", headers["Authorization"])
    headers["Authorization"] = headers["Authorization"].replace(names, ";".join(reversed(names.split(";"))) + ";")
    assert end(begin(url, headers, 1), b"x") == 200


@pytest.mark.parametrize("groups", ["X25519:P-256:P-384", "P-384"])
def test_a_tls_handshake_takes_one_round_trip(site, groups):
    address = urlsplit(site.gateway(*site.tls())["endpoint"]).netloc
    said = site.run("openssl", "s_client", "-connect", address, "-msg", "-groups", groups).stdout
    assert (said.count(b"ClientHello"), said.count(b"Finished")) == (1, 2)


def test_a_put_keeps_the_content_headers_in_its_query_or_is_refused(site, s3, bucket, at):
    assert raw(site, s3, "PUT", f"/{bucket}/key?Content-Encoding=gzip", "x").status == 400
    url = client(s3.meta.endpoint_url, site.key, signature_version="s3").generate_presigned_url("put_object", at)
    assert end(begin(f"{url}&Content-Encoding=gzip", {}, 1), b"x") == 200
    assert s3.head_object(**at)["ContentEncoding"] == "gzip"
    assert (
        raw(site, s3, "GET", f"/{bucket}/key", "", {"if-unmodified-since": "Mon, 01 Jan 0001 00:00:00 GMT"}).status
        == 412
    )


def test_an_announced_body_that_is_missing_is_the_clients_fault(site, s3, bucket):
    url = f"{s3.meta.endpoint_url}/{bucket}?versioning"
    headers = signed(site, url, {"x-amz-decoded-content-length": "80"}, SIGNED_CHUNKS)
    assert end(begin(url, headers, 0)) == "IncompleteBody"


def test_a_form_is_answered_with_a_quoted_etag(s3, bucket, at):
    status = {"success_action_status": "201"}
    form = s3.generate_presigned_post(bucket, "key", status, [status])
    answer = urllib3.request("POST", form["url"], fields=form["fields"] | {"file": ("a", b"hello")})
    assert f"<ETag>{s3.head_object(**at)['ETag']}</ETag>" in answer.data.decode()


def test_a_native_tag_that_is_no_checksum_is_ignored(site, s3, bucket, at):
    site.kv("put", "key", "value", "-b", bucket, "--tag", ":checksum=CRC32:é")
    assert s3.get_object(**at, ChecksumMode="ENABLED")["Body"].read() == b"value"
