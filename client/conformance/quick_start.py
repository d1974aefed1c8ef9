"""Runs the ``bash`` blocks of docs/quick-start.md and compares their output with the page.

Usage: quick_start.py RUST_CART READY, where READY is the line that ``kv dev --json`` prints.

The Rust block compiles all dependencies again, which takes minutes. So the prebuilt example RUST_CART runs in its place, unless
QUICK_START_BUILD is set. Only then do the blocks for TypeScript and Go run.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def blocks(language: str) -> list[str]:
    """The page's code blocks in one language."""
    page = (ROOT / "docs/quick-start.md").read_text()
    return re.findall(rf"^```{language}\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)


def run(script: str, endpoint: str) -> str:
    """Runs a block in an empty directory beside the repository, and returns its output."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "kvorum").symlink_to(ROOT)
        command = ["bash", "-ec", script.replace("127.0.0.1:7401", endpoint)]
        return subprocess.check_output(command, cwd=directory, text=True)


if __name__ == "__main__":
    endpoint = json.loads(sys.argv[2])["endpoints"][0]
    (expected,) = blocks("text")
    scripts = dict(zip(("Python", "TypeScript", "Go", "Rust"), blocks("bash"), strict=True))
    if not os.environ.get("QUICK_START_BUILD"):
        scripts = {"Python": scripts["Python"], "Rust": shlex.join([sys.argv[1], endpoint])}
    for language, script in scripts.items():
        printed = run(script, endpoint)
        # npm prints what it installs.
        assert printed.endswith(expected), f"the {language} cart printed:\n{printed}"
        print(f"quick start: the {language} cart prints what the page shows")
