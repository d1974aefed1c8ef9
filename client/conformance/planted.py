"""Shows that the suite finds bugs: plants each of a client's ``planted.json`` in a copy of its source, and runs the test for it."""

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
from pathlib import Path

import credentials
import faults
from adapters import Adapter, Json
from suite import cluster_with_buckets, run_trial
from trials import Test

CLIENTS = Path(__file__).resolve().parents[1]

FINDERS: dict[str, tuple[Test, str]] = {
    "new-operation-id": (faults.a_write_whose_connection_is_cut_takes_effect_once, "not taken effect exactly once"),
    "not-applied-after-cut": (faults.a_write_stays_in_doubt_after_a_cut_connection, "is called not applied"),
    "name-not-checked": (credentials.the_certificate_of_another_node_is_refused, "with a wrong certificate"),
}
"""For each bug: the test that must find it, and words of that test's message."""

PLANTED = {"go": "internal/adapter/planted.json", "typescript": "test/planted.json"}


def plant(language: str, bug: Json, copy: Path) -> None:
    """Copies a client, and changes its source."""
    source = CLIENTS / language
    shutil.copytree(source, copy, ignore=shutil.ignore_patterns("node_modules", "dist"))
    if (source / "node_modules").exists():
        (copy / "node_modules").symlink_to(source / "node_modules")
    text = (copy / bug["file"]).read_text()
    assert text.count(bug["old"]) == 1, f"{language}: {bug['file']} does not contain {bug['old']!r} exactly once"
    (copy / bug["file"]).write_text(text.replace(bug["old"], bug["new"]))


async def build(language: str, copy: Path) -> list[str]:
    """Returns the command of the copy's adapter."""
    if language == "typescript":
        return ["node", str(copy / "test" / "adapter.ts")]
    compiler = await asyncio.create_subprocess_exec("go", "build", "-o", "adapter", "./internal/adapter", cwd=copy)
    assert await compiler.wait() == 0, "the client with the planted bug does not compile"
    return [str(copy / "adapter")]


async def main(kv: str, languages: list[str]) -> int:
    """Returns the exit code."""
    missed = 0
    async with cluster_with_buckets(kv) as (cluster, operator):
        for language in languages:
            bugs = json.loads((CLIENTS / language / PLANTED[language]).read_text())
            for name, (test, words) in FINDERS.items():
                with tempfile.TemporaryDirectory() as directory:
                    plant(language, bugs[name], copy := Path(directory, language))
                    message = "the test has passed"
                    async with Adapter.start(language, await build(language, copy)) as adapter:
                        try:
                            await run_trial(test, adapter, cluster, operator)
                        except AssertionError as error:
                            message = str(error)
                missed += words not in message
                print(f"{language}: {name}: {'found' if words in message else 'MISSED'}: {message}")
    print(f"planted bugs: found {len(languages) * len(FINDERS) - missed} of {len(languages) * len(FINDERS)}")
    return 1 if missed else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kv", help="the kv binary")
    parser.add_argument("languages", nargs="+", choices=PLANTED)
    given = parser.parse_args()
    sys.exit(asyncio.run(main(given.kv, given.languages)))
