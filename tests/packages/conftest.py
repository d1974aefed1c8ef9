"""Tests of what `just dist` has built. They need root on Debian, with lintian, iproute2, qemu-user and libc6-arm64-cross.

Usage: python -m pytest -s tests/packages   (in an environment with pytest, boto3, pyyaml and uv)
"""

import json
import os
import platform
import subprocess
import tarfile
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def package():
    """Finds the one package whose name matches a pattern."""
    folder = Path(os.environ.get("PACKAGES", Path(__file__).parents[2] / "target/packages"))

    def find(pattern):
        (found,) = folder.glob(pattern)
        return found

    return find


@pytest.fixture
def image(package, tmp_path):
    """The image's file system, and its configuration."""
    with tarfile.open(package(f"*-image-{platform.machine()}.tar")) as archive:

        def blob(entry):
            return archive.extractfile("blobs/" + entry["digest"].replace(":", "/")).read()

        manifest = json.loads(blob(json.load(archive.extractfile("index.json"))["manifests"][0]))
        root = tmp_path / "root"
        root.mkdir()
        for layer in manifest["layers"]:
            subprocess.run(["tar", "-xzp", "--numeric-owner", "-C", root], input=blob(layer), check=True)
        return root, json.loads(blob(manifest["config"]))["config"]
