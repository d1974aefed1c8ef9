"""A temporary cluster with S3 gateways, all on 127.0.0.1. The environment variable KV names the binary."""

import contextlib
import http.client
import json
import os
import re
import signal
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import boto3
import botocore.config
import botocore.exceptions
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

MIB = 1 << 20
STOP_S = 180
EVERYTHING = "*:read,write,admin"
for name in [name for name in os.environ if name.startswith(("AWS_", "KVORUM_")) or name.lower().endswith("_proxy")]:
    del os.environ[name]
os.environ |= {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
}
KV = str(Path(os.environ["KV"]).resolve())


def until(condition, seconds=60):
    """Waits until ``condition`` returns something true, and returns that."""
    end = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < end, f"not within {seconds} s"
        time.sleep(0.1)
    return result


def code(call, **arguments):
    """The S3 error code of a call; ``None`` if it succeeds."""
    try:
        call(**arguments)
    except botocore.exceptions.ClientError as error:
        return error.response["Error"]["Code"]
    return None


def client(endpoint, key, verify=None, **config):
    """A client that does not retry, so that every error shows."""
    defaults = {"signature_version": "s3v4", "retries": {"total_max_attempts": 1}, "max_pool_connections": 64}
    session = boto3.Session(key["access_key"], key["secret_key"], region_name="us-east-1")
    return session.client(
        "s3", endpoint_url=endpoint, verify=verify, config=botocore.config.Config(**defaults | config)
    )


def raw(site, s3, method, path, body="", headers=None, region="us-east-1"):
    """Signs a request, and sends it to the gateway of ``s3`` as it is written. Headers are UTF-8 in both directions."""
    request = AWSRequest(method, s3.meta.endpoint_url + path, headers or {}, body.encode())
    S3SigV4Auth(Credentials(site.key["access_key"], site.key["secret_key"]), "s3", region).add_auth(request)
    with contextlib.closing(http.client.HTTPConnection(urlsplit(s3.meta.endpoint_url).netloc)) as connection:
        connection.request(method, path, body.encode(), {name: it.encode() for name, it in request.headers.items()})
        response = connection.getresponse()
        answered = {name: it.encode("latin-1").decode() for name, it in response.getheaders()}
        return SimpleNamespace(status=response.status, headers=answered, text=response.read().decode())


def metrics(address):
    with urllib.request.urlopen(f"{address}/metrics") as page:
        lines = [line.rsplit(" ", 1) for line in page.read().decode().splitlines() if line[0] != "#"]
    return {name: float(value) for name, value in lines}


def peak_mib(pid):
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024


def stop(process):
    """Ends a process, also one that a failed test has left suspended. Fails if it ignores SIGTERM."""
    process.terminate()
    process.send_signal(signal.SIGCONT)
    for pipe in filter(None, [process.stdin, process.stdout]):
        with contextlib.suppress(BrokenPipeError):
            pipe.close()
    try:
        process.wait(STOP_S)
    finally:
        process.kill()


class Site(contextlib.ExitStack):
    """The processes and their directory. Use it in a ``with`` statement."""

    def __init__(self):
        super().__init__()
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.log = self.enter_context((self.dir / "log").open("a"))
        self.environment = dict(os.environ)
        self.binary = KV

    def cluster(self, nodes=3, *options, directory="cluster"):
        self.ready = self.start("dev", "--nodes", nodes, "--port-base", 0, "--dir", directory, *options)
        self.nodes = {node["name"]: node for node in self.ready["nodes"]}
        self.environment["KVORUM_ENDPOINTS"] = ",".join(self.ready["endpoints"])
        self.key = self.new_key(EVERYTHING)
        return self

    def spawn(self, *words, stdin=None, stdout=None):
        process = subprocess.Popen(
            list(map(str, words)),
            cwd=self.dir,
            env=self.environment,
            stdin=stdin,
            stdout=stdout or self.log,
            stderr=self.log,
        )
        self.callback(stop, process)
        return process

    def start(self, *words):
        """Starts a server, and returns the document that it prints when it is ready."""
        process = self.spawn(self.binary, *words, "--json", stdout=subprocess.PIPE)
        line = process.stdout.readline()
        assert line, (self.dir / "log").read_text()[-2000:]
        return json.loads(line) | {"process": process}

    def gateway(self, *options, port=0):
        return self.start("s3", "--listen", f"127.0.0.1:{port}", "--admin", "127.0.0.1:0", *options)

    def restart(self, name):
        self.nodes[name] = self.start("dev", "--dir", "cluster", "--only", name)["nodes"][0]

    def has_ended(self, name):
        try:
            os.kill(self.nodes[name]["pid"], 0)
        except ProcessLookupError:
            return True
        return False

    def declare_encryption(self, name, kind):
        path = self.dir / "cluster" / name / "kvorum.toml"
        line = f'encryption = "{kind}"' if kind else "# encryption = "
        path.write_text(re.sub("^(# )?encryption = .*", line, path.read_text(), flags=re.MULTILINE))

    def require_encryption(self):
        """Declares all disks encrypted, which they are not."""
        for name, node in list(self.nodes.items()):
            os.kill(node["pid"], signal.SIGTERM)
            until(lambda name=name: self.has_ended(name))
            self.declare_encryption(name, "external")
            self.restart(name)
        until(lambda: self.run(self.binary, "cluster", "require-encryption", "--yes", exits=None).returncode == 0)

    def start_by_hand(self, name, **variables):
        """Starts a node without waiting for it. Returns its process, which reads faults from its input."""
        words = [
            self.binary,
            "node",
            "start",
            self.dir / "cluster" / name,
            "--until-stdin-closes",
            "--plaintext-loopback",
        ]
        node = subprocess.Popen(words, env=os.environ | variables, stdin=subprocess.PIPE, stderr=self.log, text=True)
        self.callback(stop, node)
        return node

    def impair_only_node(self, sync_ms=0, clock_s=0, is_full=False):
        """Restarts the node of a cluster of one, with slow syncs, a fast clock or a full disk. Returns its process."""
        self.ready["process"].terminate()
        self.ready["process"].wait()
        node = self.start_by_hand("n1")
        faults = {"sync_us": sync_ms * 1_000, "is_full": is_full, "clock_ms": clock_s * 1_000}
        print(json.dumps(faults), file=node.stdin, flush=True)
        until(lambda: self.run(self.binary, "ls", exits=None).returncode == 0)
        return node

    def run(self, *words, exits=0, stdin=b"", **variables):
        done = subprocess.run(
            list(map(str, words)),
            cwd=self.dir,
            env=self.environment | variables,
            input=stdin,
            capture_output=True,
            check=False,
        )
        assert exits in (None, done.returncode), (words, done.returncode, done.stdout[-1000:], done.stderr[-2000:])
        return done

    def kv(self, *words, **options):
        return self.run(self.binary, *words, **options).stdout

    def new_key(self, *grants):
        return json.loads(
            self.kv("auth", "create", "test", "--s3", "--json", *(f"--bucket={grant}" for grant in grants))
        )

    def tls(self):
        """Writes a self-signed certificate ``s3.pem``, and returns the gateway's options for it."""
        request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=s3 -keyout s3.key -out s3.pem"
        self.run("openssl", *request.split(), "-addext", "subjectAltName=IP:127.0.0.1")
        return "--tls-cert", "s3.pem", "--tls-key", "s3.key"

    def peer_sent_bytes(self):
        """The traffic between the nodes so far."""
        pages = [metrics(f"http://127.0.0.1:{node['admin_port']}") for node in self.nodes.values()]
        return sum(value for page in pages for name, value in page.items() if "peer_sent_bytes_total" in name)

    def fragments(self):
        """The number of fragments on all nodes."""
        return sum(
            metrics(f"http://127.0.0.1:{node['admin_port']}")["kvorum_fragments"] for node in self.nodes.values()
        )
