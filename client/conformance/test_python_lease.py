"""What only the Python client's lease has: its `with` block, forks and interrupts. `kv` must be on the PATH."""

import asyncio
import os

import pytest

import kvorum

pytest_plugins = ["kvorum.testing"]

TTL_S = 600
"""No renewal and no expiry happens during a test."""


@pytest.fixture(scope="module")
def locks(kvorum_endpoints):
    """A bucket for leases."""
    with kvorum.connect(*kvorum_endpoints) as client:
        client.create_bucket("locks", kvorum.BucketSettings(rule=kvorum.MergeRule.CONSENSUS))
        yield client.bucket("locks")


def test_a_block_reports_a_key_that_was_changed_since_the_last_renewal(locks):
    """The release notices it."""
    with pytest.raises(kvorum.LeaseLost, match="another client"), locks.acquire(b"changed", ttl=TTL_S):
        locks.delete(b"changed")


def test_a_released_lease_runs_no_block(locks):
    """Its own block ends without an error."""
    with locks.acquire(b"released", ttl=TTL_S) as lease:
        assert lease.release()
    with pytest.raises(kvorum.LeaseLost, match="released"), lease:
        pytest.fail("the block has run")


def test_a_lease_cannot_be_entered_twice(locks):
    """The end of the inner block would release it under the outer one."""
    with locks.acquire(b"nested", ttl=TTL_S) as lease:
        with pytest.raises(RuntimeError, match="twice"), lease:
            pytest.fail("the block has run")
        assert lease.is_held


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_child_leaves_the_lease_to_its_parent(locks):
    """It neither holds nor releases it."""
    with locks.acquire(b"forked", ttl=TTL_S) as lease:
        if (child := os.fork()) == 0:
            os._exit(lease.is_held or lease.release())
        assert os.waitpid(child, 0)[1] == 0
        assert locks.get(b"forked").values


def test_an_interrupt_at_the_end_of_an_acquisition_releases_the_lease(locks, monkeypatch):
    """The caller gets no handle with which to release it."""

    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(kvorum.client, "Lease", interrupt)
    with pytest.raises(KeyboardInterrupt):
        locks.acquire(b"interrupted", ttl=TTL_S)
    assert not locks.get(b"interrupted").values


def test_another_event_loop_can_release_a_lease(locks, kvorum_endpoints):
    """The first one has been closed."""
    client = asyncio.run(kvorum.aio.connect(*kvorum_endpoints))
    lease = asyncio.run(client.bucket(locks.name).acquire(b"moved", ttl=TTL_S))
    assert asyncio.run(lease.release())


def test_closing_the_client_ends_its_block_with_a_loss(locks, kvorum_endpoints):
    """The key is left to expire."""
    client = kvorum.connect(*kvorum_endpoints)
    with pytest.raises(kvorum.LeaseLost, match="closed"), client.bucket(locks.name).acquire(b"closed", ttl=TTL_S):
        client.close()


def test_a_cancelled_acquisition_waits_for_its_write_and_releases_it(locks, kvorum_endpoints, monkeypatch):
    """The write leaves only after the cancellation."""
    write = kvorum.aio.Lease._write

    async def run():
        async def cancel_first(lease, revision):
            acquiring.cancel()
            await asyncio.sleep(0)
            written.append(await write(lease, revision))
            return written[0]

        monkeypatch.setattr(kvorum.aio.Lease, "_write", cancel_first)
        monkeypatch.setattr(kvorum.lease, "ABANDON_S", 60)
        async with await kvorum.aio.connect(*kvorum_endpoints) as client:
            acquiring = asyncio.create_task(client.bucket(locks.name).acquire(b"cancelled", ttl=TTL_S))
            await asyncio.wait([acquiring])

    written = []
    asyncio.run(run())
    assert written
    assert not locks.get(b"cancelled").values
