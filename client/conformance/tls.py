"""Runs a program against a new three-node TLS cluster, passing a description like that of ``kv dev --json`` as the last argument.

Usage: ``tls.py KV DIRECTORY PROGRAM ARGUMENT...``. The description has an extra field, ``identity``: the client's directory.
"""

import contextlib
import json
import signal
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import kvorum


def free_base() -> int:
    """A port that is free now, like the two after it."""
    while True:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            base = int(probe.getsockname()[1])
        try:
            for port in (base + 1, base + 2):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            return base
        except OSError:
            continue


def await_cluster(endpoints: list[str], identity: Path) -> None:
    """Waits until every node takes a write that all three must hold."""
    for endpoint in endpoints:
        end = time.monotonic() + 60
        while True:
            try:
                with kvorum.connect(endpoint, identity=kvorum.Identity.from_directory(identity)) as client:
                    client.bucket().put(b"ready", b"", w=3, deadline=5)
                break
            except kvorum.KvorumError:
                if time.monotonic() > end:
                    raise
                time.sleep(0.1)


def check_bare_address(kv: str, address: str, directory: Path) -> None:
    """``HOST:PORT`` is enough with the cluster's authority. With another one the client says which certificate fails."""
    ours, foreign = directory / "client", directory / "foreign" / "client"
    with kvorum.connect(address, identity=kvorum.Identity.from_directory(ours)) as client:
        client.bucket().put(b"ready", b"", w=3)
    init = [kv, "cluster", "init", "--node", "n1=127.0.0.1:7400", "--out", str(foreign.parent)]
    subprocess.run(init, check=True, stdout=subprocess.DEVNULL)
    assert "CERTIFICATE_VERIFY_FAILED" in refusal(address, kvorum.Identity.from_directory(foreign))
    mixed = kvorum.Identity(ours / "authority.pem", foreign / "client.pem", foreign / "client.key")
    assert "ALERT" in refusal(address, mixed)


def check_impostors(kv: str, directory: Path) -> None:
    """A server with a client's certificate, or with that of a revoked node, is refused. It gets no byte over TLS."""
    init = [kv, "cluster", "init", "--node", "n1=127.0.0.1:7400", "--out", str(directory)]
    subprocess.run(init, check=True, stdout=subprocess.DEVNULL)
    client, node = directory / "client" / "client", directory / "n1" / "certificates" / "node"
    # Nothing listens there, so only the list is written.
    revoke = [kv, "cert", "revoke", str(directory / "n1"), "--ca", str(directory / "authority")]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        nowhere = ["--endpoint", f"127.0.0.1:{closed.getsockname()[1]}", "--timeout", "1s"]
        subprocess.run([*revoke, *nowhere], check=True, stdout=subprocess.DEVNULL)
    lists = directory / "authority" / "revoked.pem"
    identity = kvorum.Identity(client.with_name("authority.pem"), revoked=lists)
    # OpenSSL refuses a client's certificate by its key usage, if it has one, and the client by its name.
    for files, reasons in ((client, ("not that of a node", "certificate purpose")), (node, ("is revoked",))):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.with_suffix(".pem"), files.with_suffix(".key"))
        with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
            listener.settimeout(30)
            received = pool.submit(receive, listener, context)
            said = refusal(f"127.0.0.1:{listener.getsockname()[1]}", identity)
            assert any(reason in said for reason in reasons), said
            assert received.result() == b""


def receive(listener: socket.socket, context: ssl.SSLContext) -> bytes:
    """What a client sends over TLS. On loopback it tries plaintext first."""
    listener.accept()[0].close()
    with contextlib.suppress(OSError), context.wrap_socket(listener.accept()[0], server_side=True) as secured:
        return secured.recv(1)
    return b""


def refusal(address: str, identity: kvorum.Identity) -> str:
    """Why the client does not connect."""
    try:
        kvorum.connect(address, identity=identity).close()
    except kvorum.KvorumError as error:
        return str(error)
    raise AssertionError(f"the client connected to {address}")


def main(kv: str, directory: Path, program: list[str]) -> int:
    """Starts the nodes, runs the program, ends the nodes; its exit code."""
    bases = [free_base() for _ in range(3)]
    options = [option for n, base in enumerate(bases, 1) for option in ("--node", f"n{n}=127.0.0.1:{base}")]
    subprocess.run([kv, "cluster", "init", *options, "--out", directory], check=True, stdout=subprocess.DEVNULL)
    running: list[subprocess.Popen[bytes]] = []
    try:
        for n in range(1, 4):
            with (directory / f"n{n}.log").open("wb") as log:
                running.append(subprocess.Popen([kv, "node", "start", directory / f"n{n}"], stdout=log, stderr=log))
        settings = (directory / "client" / "config.toml").read_text()
        listed = next(line for line in settings.splitlines() if line.startswith("endpoints"))
        endpoints: list[str] = json.loads(listed.partition("=")[2])
        await_cluster(endpoints, directory / "client")
        check_bare_address(kv, endpoints[0].partition("@")[2], directory)
        check_impostors(kv, directory / "impostors")
        nodes = [
            {"id": endpoint.partition("@")[0], "pid": node.pid}
            for endpoint, node in zip(endpoints, running, strict=True)
        ]
        ready = {"endpoints": endpoints, "nodes": nodes, "identity": str(directory / "client")}
        return subprocess.run([*program, json.dumps(ready)], check=False).returncode
    finally:
        for node in running:
            node.send_signal(signal.SIGCONT)
            node.terminate()
        for node in running:
            node.wait(30)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:]))
