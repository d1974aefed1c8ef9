"""Tokens and certificates: a client sends nothing to a server that is not the node it wants, and reports a refusal."""

import shutil
import socket
import tempfile
from pathlib import Path

import frames
from adapters import Failure, eventually, failure, outcome
from clusters import Cluster
from proxies import Proxy
from trials import Test, Trial, count, increment, new_key

import kvorum


async def _assert_refused(trial: Trial, proxy: Proxy, **settings: object) -> None:
    try:
        error = await failure(trial.adapter.connect(**trial.settings(**settings)))
    finally:
        assert proxy.greetings == 0, "the client has greeted a server with a wrong certificate"
    assert error.not_applied, error


async def _assert_avoided(trial: Trial, proxy: Proxy, **settings: object) -> None:
    """The client learns of the proxy from the topology, and writes keys of all owners."""
    client = await trial.connect(**settings)
    for _ in range(24):
        await increment(client, new_key())
    assert proxy.greetings == 0, "the client has greeted a member with a wrong certificate"


async def the_certificate_of_another_node_is_refused(trial: Trial) -> None:
    """Its chain is valid, so only its name is wrong."""
    proxy = trial.network.proxies["n2"]
    proxy.present(trial.network.cluster.certificate("n3"))
    await _assert_refused(trial, proxy, endpoints=[proxy.endpoint])
    await _assert_avoided(trial, proxy)


async def the_certificate_of_a_client_is_refused(trial: Trial) -> None:
    """An endpoint without an id accepts any node, but only a node."""
    proxy = trial.network.proxies["n2"]
    proxy.present(trial.network.cluster.config.with_name("client.pem"))
    await _assert_refused(trial, proxy, endpoints=[proxy.address])
    await _assert_avoided(trial, proxy, endpoints=[trial.network.proxies["n1"].address])


async def the_certificate_of_a_foreign_authority_is_refused(trial: Trial) -> None:
    """The endpoint names the foreign node, so only the chain is wrong."""
    proxy = trial.network.proxies["n2"]
    with tempfile.TemporaryDirectory() as directory:
        foreign = Cluster(trial.network.cluster.kv, Path(directory))
        await foreign.create()
        proxy.present(foreign.certificate("n1"))
    await _assert_refused(trial, proxy, endpoints=[f"tls://{foreign.node_id('n1').hex()}@{proxy.address}"])
    await _assert_refused(trial, proxy, endpoints=[proxy.address])
    await _assert_avoided(trial, proxy)


async def a_revoked_certificate_is_refused(trial: Trial) -> None:
    """Only the client gets the revocation list, so the node still works for other tests."""
    cluster, proxy = trial.network.cluster, trial.network.proxies["n2"]
    with tempfile.TemporaryDirectory() as directory, socket.socket() as closed:
        authority = shutil.copytree(cluster.directory / "authority", Path(directory, "authority"))
        closed.bind(("127.0.0.1", 0))
        nowhere = [f"--endpoint=127.0.0.1:{closed.getsockname()[1]}", "--timeout=1s"]
        await cluster.run("cert", "revoke", str(cluster.certificate("n2")), f"--ca={authority}", *nowhere)
        revoked = str(authority / "revoked.pem")
        await _assert_refused(trial, proxy, endpoints=[proxy.endpoint], revoked=revoked)
        await _assert_refused(trial, proxy, endpoints=[proxy.address], revoked=revoked)
        await _assert_avoided(trial, proxy, revoked=revoked)


async def a_revoked_token_is_reported(trial: Trial) -> None:
    """It stops working on open connections, and the refused writes are not applied."""
    grants = [kvorum.Grant("counters", kvorum.READ | kvorum.WRITE)]
    token, listed = await trial.operator.create_token("test", grants)
    settings = {"token": token, "certificate": None, "key": None}
    client = await trial.connect(**settings)
    await increment(client, new_key())
    await trial.operator.revoke_token(listed.id)
    revoked = (frames.tag("Error", "Unauthenticated"), frames.tag("AccessRefusal", "Revoked"), True)

    async def refused_key() -> bytes:
        key = new_key()
        error = await outcome(increment(client, key, deadline_ms=3_000))
        assert isinstance(error, Failure), "the token still works"
        assert (error.code, error.detail, error.not_applied) == revoked, error
        return key

    async def refused_greeting() -> Failure:
        error = await failure(trial.adapter.connect(**trial.settings(**settings)))
        assert (error.code, error.detail, error.not_applied) == revoked, error
        return error

    assert await count(trial.operator, await eventually(refused_key)) == 0
    secret = token.rpartition("_")[2]
    assert secret not in str(await eventually(refused_greeting)), "an error shows the token"


TESTS: list[Test] = [
    the_certificate_of_another_node_is_refused,
    the_certificate_of_a_client_is_refused,
    the_certificate_of_a_foreign_authority_is_refused,
    a_revoked_certificate_is_refused,
    a_revoked_token_is_reported,
]
