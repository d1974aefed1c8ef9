"""One cluster with two gateways for all tests, and a new bucket for each."""

import uuid

import pytest
from harness import Site, client


@pytest.fixture(scope="session")
def site():
    with Site() as site:
        yield site.cluster(3, "--s3")


@pytest.fixture(scope="session")
def gateway(site):
    return site.gateway("--public-acls", "--lifecycle-day", "1s")


@pytest.fixture(scope="session")
def s3(site, gateway):
    return client(gateway["endpoint"], site.key)


@pytest.fixture(scope="session")
def other(site):
    """A client of the gateway of ``kv dev --s3``."""
    return client(site.ready["s3"]["endpoint"], site.ready["s3"])


@pytest.fixture
def bucket(s3):
    s3.create_bucket(Bucket=(name := uuid.uuid4().hex))
    return name


@pytest.fixture
def at(bucket):
    return {"Bucket": bucket, "Key": "key"}
