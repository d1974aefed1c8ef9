"""Installs each package outside the checkout, and runs the demo without Rust on the PATH. Prints how long that took."""

import contextlib
import platform
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

HOST = platform.machine()
DEBIAN_HOST = {"x86_64": "amd64", "aarch64": "arm64"}[HOST]


@pytest.fixture
def run(tmp_path):
    """Runs a command in an empty home directory with a file for the demo."""
    home = tmp_path / "home"
    home.mkdir()
    (home / "notes.txt").write_text("a file for the demo\n")

    def run(*words, **variables):
        environment = {"HOME": str(home), "PATH": "/usr/bin:/bin:/usr/sbin:/sbin"} | variables
        done = subprocess.run(words, cwd=home, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, (words, done.stdout[-2000:], done.stderr[-2000:])
        return done.stdout + done.stderr

    return run


@contextlib.contextmanager
def timed(what):
    began = time.monotonic()
    yield
    print(f"\n{what}: installed, and the demo has run, in {time.monotonic() - began:.1f} s")


def test_the_checksums_cover_every_file(package):
    sums = package("SHA256SUMS")
    subprocess.run(["sha256sum", "--quiet", "--check", sums], cwd=sums.parent, check=True)
    assert len(sums.read_text().splitlines()) == len(list(sums.parent.iterdir())) - 1


def test_the_archive_has_a_program_with_its_manual(package, run, tmp_path):
    with timed("archive"):
        run("tar", "-xf", package(f"*-linux-{HOST}.tar.gz"), "-C", tmp_path, "--strip-components=1")
        assert "nothing is left behind" in run(tmp_path / "bin/kv", "demo")
    assert "Store a value" in run("man", "-M", tmp_path / "share/man", "kv-put")
    run("bash", "-n", tmp_path / "share/bash-completion/completions/kv")


@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_a_binary_needs_no_newer_glibc_than_promised(package, run, tmp_path, processor):
    run("tar", "-xf", package(f"*-linux-{processor}.tar.gz"), "-C", tmp_path, "--strip-components=1")
    needed = re.findall(r"Name: GLIBC_2\.(\d+)", run("readelf", "--version-info", tmp_path / "bin/kv"))
    assert max(map(int, needed)) <= 28


def test_the_arm64_binary_runs_the_demo_in_an_emulator(package, run, tmp_path):
    run("tar", "-xf", package("*-linux-aarch64.tar.gz"), "-C", tmp_path, "--strip-components=1")
    # The demo starts its nodes as new processes, so the kernel has to know the emulator. Since Linux 6.7, a user namespace can
    # have its own. The two bytes at offset 18 of an ELF file name its processor.
    script = r"""mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
        printf %s ':arm64:M:18:\xb7\x00::/usr/bin/qemu-aarch64:' >/proc/sys/fs/binfmt_misc/register
        exec "$0" demo"""
    output = run("unshare", "-Urm", "sh", "-ec", script, tmp_path / "bin/kv", QEMU_LD_PREFIX="/usr/aarch64-linux-gnu")
    assert "nothing is left behind" in output


def test_lintian_finds_no_error(package, run):
    for deb in package("SHA256SUMS").parent.glob("*.deb"):
        print(run("lintian", "--fail-on", "error", deb))


def test_the_debian_package_keeps_data_on_upgrade_and_removal(package, run):
    deb, state = package(f"*_{DEBIAN_HOST}.deb"), Path("/var/lib/kvorum")
    assert not state.exists(), "this machine has a node's directory, so the test must not install the package here"
    try:
        with timed("Debian package"):
            run("dpkg", "--install", deb)
            assert "nothing is left behind" in run("kv", "demo")
        assert state.owner() == "kvorum"
        assert "ExecStart=/usr/bin/kv node start" in Path("/lib/systemd/system/kvorum.service").read_text()
        (state / "log").write_text("data")
        for step in ["--install", deb], ["--remove", "kvorum"], ["--purge", "kvorum"]:
            run("dpkg", *step)
            assert ((state / "log").read_text(), state.owner()) == ("data", "kvorum"), step
        assert not Path("/usr/bin/kv").exists()
    finally:
        run("dpkg", "--purge", "kvorum")
        run("rm", "-rf", state)
        for user in "kvorum", "kvorum-s3", "kvorum-backup":
            subprocess.run(["userdel", user], check=False)


def test_the_wheel_installs_as_a_tool(package, run, tmp_path):
    uv = Path(sys.executable).with_name("uv")
    with timed("wheel"):
        run(uv, "tool", "install", "--offline", "--python", sys.executable, package(f"kvorum_cli-*_{HOST}.whl"))
        assert "nothing is left behind" in run(tmp_path / "home/.local/bin/kv", "demo")


def test_the_fixtures_find_the_program_of_the_wheel(package, run, tmp_path):
    python = tmp_path / "venv/bin/python"
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    wheels = package(f"kvorum_cli-*_{HOST}.whl"), package("kvorum-*-any.whl")
    subprocess.run([python, "-m", "pip", "install", "--quiet", "pytest", *wheels], check=True)
    tests = Path(__file__).parents[2] / "client/conformance/test_fixtures.py"
    assert " passed" in run(python, "-B", "-m", "pytest", "-p", "no:cacheprovider", tests)
