"""Runs the image and the Compose file without a container engine: each service in its own network namespace, in the image's files."""

import contextlib
import ipaddress
import os
import subprocess
import sys
import time

import yaml

NETWORK = ipaddress.ip_network("10.74.0.0/24")

# A container engine mounts these too.
ENTER = """mount -t proc proc "$0/proc" && mount --rbind /dev "$0/dev"
exec /usr/bin/unshare --root "$0" --wd "$1" --setuid "$2" --setgid "$2" "${@:3}"
"""

S3_CALLS = """
import boto3
s3 = boto3.client("s3", endpoint_url="http://127.0.0.1:7390", region_name="us-east-1")
s3.create_bucket(Bucket="photos")
if not s3.list_objects_v2(Bucket="photos")["KeyCount"]:
    s3.put_object(Bucket="photos", Key="large", Body=bytes(3 << 20))
    print("stored")
assert s3.get_object(Bucket="photos", Key="large")["Body"].read() == bytes(3 << 20)
"""


class Engine(contextlib.ExitStack):
    """Starts the services of a Compose file as `docker compose` would. They share the image's file system, and so their volume."""

    def __init__(self, image, services):
        super().__init__()
        self.root, self.config = image
        self.services = services
        for folder in "proc", "dev":
            (self.root / folder).mkdir(exist_ok=True)
        switch = self.add_namespace("switch")
        self.ip("-n", switch, "link", "add", "bridge", "up", "type", "bridge")
        hosts = ["127.0.0.1 localhost"]
        for name, address in zip(services, NETWORK.hosts(), strict=False):
            space = self.add_namespace(name)
            self.ip("-n", switch, "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", space)
            self.ip("-n", switch, "link", "set", "dev", name, "master", "bridge", "up")
            self.ip("-n", space, "address", "add", f"{address}/{NETWORK.prefixlen}", "dev", "eth0")
            for link in "lo", "eth0":
                self.ip("-n", space, "link", "set", link, "up")
            hosts.append(f"{address} {name}")
        (self.root / "etc/hosts").write_text("\n".join(hosts) + "\n")

    def ip(self, *words):
        subprocess.run(["ip", *words], check=True)

    def namespace(self, name):
        return f"kvorum-{os.getpid()}-{name}"

    def add_namespace(self, name):
        self.ip("netns", "add", self.namespace(name))
        self.callback(self.ip, "netns", "delete", self.namespace(name))
        return self.namespace(name)

    def command(self, name, words=None):
        """A service's own command, or another one in its container."""
        service = self.services[name]
        words = words or service.get("entrypoint", self.config["Entrypoint"]) + service["command"]
        variables = self.config["Env"] + [f"{key}={value}" for key, value in service.get("environment", {}).items()]
        inside = ["bash", "-ec", ENTER.replace("exec ", f"exec env -i {' '.join(variables)} "), self.root]
        inside += [self.config["WorkingDir"], self.config["User"].split(":")[0]]
        return ["ip", "netns", "exec", self.namespace(name), *inside, *(word.replace("$$", "$") for word in words)]

    def run(self, name, words=None):
        return subprocess.run(self.command(name, words), capture_output=True, text=True, check=False)

    def up(self, processes):
        """Starts each service once its conditions hold. The file lists the services in that order."""
        completed = set()
        for name, service in self.services.items():
            for other, wanted in service.get("depends_on", {}).items():
                if wanted["condition"] == "service_healthy":
                    until(lambda other=other: self.run(other, self.health_check(other)).returncode == 0)
                else:
                    assert other in completed
            if "restart" in service:
                process = processes.enter_context(subprocess.Popen(self.command(name)))
                processes.callback(process.terminate)
            elif "profiles" not in service:
                done = self.run(name)
                assert done.returncode == 0, done.stderr
                completed.add(name)

    def health_check(self, name):
        kind, script = self.services[name]["healthcheck"]["test"]
        assert kind == "CMD-SHELL"
        return ["sh", "-c", script]


def until(condition):
    end = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.5)


def test_the_image_runs_the_demo_without_root(image):
    root, config = image
    assert config["User"] == "10001:10001"
    assert (root / "etc/ssl/certs/ca-certificates.crt").read_text().count("BEGIN CERTIFICATE") > 100
    with Engine(image, {"demo": {"command": ["demo", "/usr/share/doc"]}}) as engine:
        done = engine.run("demo")
    assert "nothing is left behind" in done.stdout + done.stderr, done.stderr


def test_the_compose_file_forms_a_healthy_cluster_and_keeps_its_data(image, package):
    with Engine(image, yaml.safe_load(package("compose.yaml").read_text())["services"]) as engine:
        for is_first in True, False:
            with contextlib.ExitStack() as processes:
                engine.up(processes)
                until(lambda: engine.run("n1", ["kv", "status"]).returncode == 0)
                key = engine.run("s3-key")
                assert key.returncode == 0, key.stderr
                variables = dict(line.removeprefix("export ").split("=", 1) for line in key.stdout.splitlines())
                variables |= {"PATH": os.environ["PATH"], "AWS_EC2_METADATA_DISABLED": "true"}
                client = ["ip", "netns", "exec", engine.namespace("s3"), sys.executable, "-c", S3_CALLS]
                stored = subprocess.run(client, env=variables, check=True, stdout=subprocess.PIPE, text=True).stdout
                assert ("stored" in stored) == is_first


def test_the_image_can_also_be_read_as_an_archive_of_docker(package, tmp_path):
    store = ["--root", tmp_path / "images", "--runroot", tmp_path / "run", "--storage-driver", "vfs"]
    subprocess.run(["buildah", *store, "pull", f"docker-archive:{package('*-image-*.tar')}"], check=True)
