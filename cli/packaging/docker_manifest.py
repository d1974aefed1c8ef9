"""Adds ``manifest.json`` to an OCI archive. ``docker load`` needs that file, unless Docker uses the containerd store.

Usage: docker_manifest.py ARCHIVE TAG
"""

import io
import json
import sys
import tarfile
from typing import Any


def read_json(archive: tarfile.TarFile, name: str) -> Any:
    """A document in the archive."""
    file = archive.extractfile(name)
    if file is None:
        sys.exit(f"the image's {name} is not a file")
    return json.load(file)


def path_of(blob: dict[str, str]) -> str:
    """Where the archive has a blob."""
    return "blobs/" + blob["digest"].replace(":", "/")


def main(path: str, tag: str) -> None:
    """Names the same blobs as the OCI manifest."""
    with tarfile.open(path) as archive:
        (entry,) = read_json(archive, "index.json")["manifests"]
        image = read_json(archive, path_of(entry))
    layers = [path_of(layer) for layer in image["layers"]]
    content = json.dumps([{"Config": path_of(image["config"]), "RepoTags": [tag], "Layers": layers}]).encode()
    member = tarfile.TarInfo("manifest.json")
    member.size = len(content)
    with tarfile.open(path, "a") as archive:
        archive.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    main(*sys.argv[1:])
