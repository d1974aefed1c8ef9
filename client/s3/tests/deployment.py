"""A temporary cluster as `kv cluster init` makes it, for measurements: 4,096 partitions and mutual TLS, all on 127.0.0.1."""

import contextlib
import itertools
import os
import re
import shutil
import signal
import socket
import subprocess
import time
import tomllib
from pathlib import Path

from harness import EVERYTHING, KV, MIB, Site, client, metrics, until

# Below the ports that Linux gives to outgoing connections.
_blocks = iter(range(12_000, 18_000, 10))


def free_ports(count):
    """The first of up to ten consecutive ports that are free for TCP and UDP."""
    for first in _blocks:
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port, kind in itertools.product(range(first, first + count), [socket.SOCK_STREAM, socket.SOCK_DGRAM]):
                sockets.enter_context(socket.socket(type=kind)).bind(("127.0.0.1", port))
            return first
    raise OSError("no ports are left")


def cpu_s(pids):
    """The CPU time of these processes, including that of threads that have ended."""
    ticks = 0
    for pid in pids:
        user, system = Path(f"/proc/{pid}/stat").read_text().split()[13:15]
        ticks += int(user) + int(system)
    return ticks / os.sysconf("SC_CLK_TCK")


def resident_mib(pid):
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.search(r"VmRSS:\s+(\d+) kB", status)[1]) / 1024


class Deployment(Site):
    """Nodes n1, n2 and so on of one binary. With ``plaintext``, their clients use no TLS."""

    def __init__(self, binary=KV, nodes=3, plaintext=False):
        super().__init__()
        self.binary = binary
        self.plaintext = plaintext
        self.ports = {f"n{number}": free_ports(3) for number in range(1, nodes + 1)}
        self.processes = {}

    def deploy(self):
        members = [f"--node={name}=127.0.0.1:{port}" for name, port in self.ports.items()]
        self.kv("cluster", "init", "--out", "cluster", *members)
        self.environment["XDG_CONFIG_HOME"] = str(self.dir)
        for name in self.ports:
            path = self.dir / "cluster" / name / "kvorum.toml"
            settings = path.read_text().replace('"0.0.0.0:', '"127.0.0.1:')
            if self.plaintext:
                settings = re.sub("^dev_plaintext = false", "dev_plaintext = true", settings, flags=re.MULTILINE)
            path.write_text(settings)
            shutil.copytree(path.parent, self.dir / "unused" / name)
            self.start_node(name)
        if self.plaintext:
            self.environment["KVORUM_ENDPOINTS"] = ",".join(f"plain://127.0.0.1:{it + 1}" for it in self.ports.values())
        else:
            shutil.copytree(self.dir / "cluster/client", self.dir / "kvorum")
        until(self.is_healthy, 300)
        # New nodes prepare their logs for a few seconds.
        until(self.is_quiet, 300)
        return self

    def s3(self):
        """Starts a gateway, and creates the bucket ``bench``. Returns a client."""
        self.key = self.new_key(EVERYTHING)
        gateway = self.gateway("--log-level", "warn")
        self.processes["gateway"] = gateway["process"]
        s3 = client(gateway["endpoint"], self.key)
        s3.create_bucket(Bucket="bench")
        return s3

    def start_node(self, name):
        # A node accepts plaintext only with the options that `kv dev` gives it.
        options = ["--plaintext-loopback", "--until-stdin-closes"] if self.plaintext else []
        self.processes[name] = self.spawn(
            self.binary, "node", "start", f"cluster/{name}", *options, stdin=subprocess.PIPE
        )

    def stop_node(self, name, by=signal.SIGTERM):
        process = self.processes.pop(name)
        process.send_signal(by)
        process.wait()

    def replace_disk(self, name):
        shutil.rmtree(self.dir / "cluster" / name)
        shutil.copytree(self.dir / "unused" / name, self.dir / "cluster" / name)

    def id_of(self, name):
        return tomllib.loads((self.dir / "cluster" / name / "kvorum.toml").read_text())["node"]["id"]

    def is_healthy(self):
        return self.run(self.binary, "status", exits=None).returncode == 0

    def is_quiet(self):
        before = self.io_bytes("wchar")
        time.sleep(1)
        return self.io_bytes("wchar") - before < MIB

    def pids(self):
        """The running nodes and the gateway."""
        return [process.pid for process in self.processes.values()]

    def io_bytes(self, counter):
        """The sum of ``rchar`` or ``wchar`` over the running nodes. It counts files, even cached ones, but no packets between nodes."""
        nodes = [process for name, process in self.processes.items() if name in self.ports]
        files = (Path(f"/proc/{node.pid}/io").read_text() for node in nodes)
        return sum(int(re.search(rf"{counter}: (\d+)", text)[1]) for text in files)

    def metric(self, name):
        """The sum of a metric over the running nodes and over its labels."""
        return self.metrics(name)[0]

    def metrics(self, *names):
        """Like ``metric``, for several that are read at the same moment."""
        totals = dict.fromkeys(names, 0)
        for node in self.ports.keys() & self.processes.keys():
            for labelled, value in metrics(f"http://127.0.0.1:{self.ports[node] + 2}").items():
                name = labelled.partition("{")[0]
                if name in totals:
                    totals[name] += value
        return list(totals.values())
