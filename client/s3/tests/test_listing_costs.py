"""A listing costs what it returns. The traffic between the nodes shows that without a clock."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Site, client

HIDDEN = 600

# Examining a hidden key takes over 100 bytes. A scan's request, with its partitions, takes about 1,000.
FEW_BYTES = 20 * HIDDEN


@pytest.fixture(scope="module")
def site():
    with Site() as site:
        yield site.cluster(3, "--s3")


@pytest.fixture(scope="module")
def s3(site):
    return client(site.ready["s3"]["endpoint"], site.ready["s3"])


def least_traffic(site, work):
    """The fewest bytes of several tries, because background work adds to some."""

    def measure():
        before = site.peer_sent_bytes()
        work()
        return site.peer_sent_bytes() - before

    return min(measure() for _ in range(8))


def test_a_listing_skips_delete_markers(site, s3):
    s3.create_bucket(Bucket="marked")
    s3.put_bucket_versioning(Bucket="marked", VersioningConfiguration={"Status": "Enabled"})
    hidden = [f"deleted/{number}" for number in range(HIDDEN)]
    rows = "".join(f"{key},v\n" for key in [*hidden, "kept"])
    site.kv("import", "-b", "marked", stdin=f"key,value\n{rows}".encode())
    s3.delete_objects(Bucket="marked", Delete={"Objects": [{"Key": key} for key in hidden]})

    def list_objects():
        for options in {}, {"Delimiter": "/"}:
            page = s3.list_objects_v2(Bucket="marked", **options)
            assert ([it["Key"] for it in page["Contents"]], page["KeyCount"]) == (["kept"], 1)

    assert least_traffic(site, list_objects) < FEW_BYTES
    assert s3.list_object_versions(Bucket="marked", Delimiter="/")["CommonPrefixes"] == [{"Prefix": "deleted/"}]

    [marker] = s3.list_object_versions(Bucket="marked", Prefix="deleted/599")["DeleteMarkers"]
    s3.delete_object(Bucket="marked", Key=marker["Key"], VersionId=marker["VersionId"])
    assert [it["Key"] for it in s3.list_objects_v2(Bucket="marked")["Contents"]] == ["deleted/599", "kept"]


def test_a_page_of_versions_fetches_few_more_keys_than_it_lists(site, s3):
    s3.create_bucket(Bucket="histories")
    s3.put_bucket_versioning(Bucket="histories", VersioningConfiguration={"Status": "Enabled"})
    for value in range(5):
        rows = "".join(f"{number:03},{value}\n" for number in range(150))
        site.kv("import", "-b", "histories", "--existing", "replace", stdin=f"key,value\n{rows}".encode())

    def list_versions(count):
        assert len(s3.list_object_versions(Bucket="histories", MaxKeys=count)["Versions"]) == count

    assert least_traffic(site, lambda: list_versions(150)) < least_traffic(site, lambda: list_versions(750)) / 2


def test_a_listing_of_uploads_skips_those_of_a_common_prefix(site, s3):
    s3.create_bucket(Bucket="open")
    keys = ["a", "b/", "c/1", "d", *(f"b/{number}" for number in range(HIDDEN))]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda key: s3.create_multipart_upload(Bucket="open", Key=key), keys))

    def names(delimiter, page_size):
        found = []
        config = {"PageSize": page_size}
        paginator = s3.get_paginator("list_multipart_uploads")
        for page in paginator.paginate(Bucket="open", Delimiter=delimiter, PaginationConfig=config):
            found += [it["Key"] for it in page.get("Uploads", [])]
            found += [it["Prefix"] for it in page.get("CommonPrefixes", [])]
        return sorted(found)

    assert names("/", 1) == names("/", 1_000) == ["a", "b/", "c/", "d"]
    assert least_traffic(site, lambda: names("/", 1_000)) < FEW_BYTES
    # An upload's id, which follows its key in the record's name, has hex digits too.
    assert names("b", 2) == ["a", "b", "c/1", "d"]
