"""Prints the licences of all crates that `kv` is linked with. Most of them ask for that in a binary distribution."""

import json
import subprocess
from pathlib import Path

LICENCE_FILES = ("license", "licence", "copying", "notice", "unlicense")


def cargo(*words: str) -> str:
    """The output of a cargo command."""
    return subprocess.run(["cargo", *words, "--locked"], check=True, stdout=subprocess.PIPE, text=True).stdout


def licence_files(folder: Path) -> list[Path]:
    """A crate's licence files, and those of the C library that it may contain."""
    files = [*folder.glob("*"), *folder.glob("*/*")]
    return sorted(file for file in files if file.is_file() and file.name.lower().startswith(LICENCE_FILES))


def main() -> None:
    """Prints each distinct text once, below the crates that have it."""
    tree = cargo("tree", "--package", "kvorum-cli", "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    crates_by_text: dict[str, list[str]] = {}
    for crate in json.loads(cargo("metadata", "--format-version", "1"))["packages"]:
        is_ours = crate["source"] is None
        if is_ours or (crate["name"], f"v{crate['version']}") not in linked:
            continue
        texts = [file.read_text(errors="replace") for file in licence_files(Path(crate["manifest_path"]).parent)]
        for text in dict.fromkeys(texts or ["These crates name their licence, but include no text of it."]):
            crates_by_text.setdefault(text.strip(), []).append(
                f"{crate['name']} {crate['version']} ({crate['license']})"
            )
    print("kv contains the following crates. Their sources are available from crates.io.")
    for text, crates in crates_by_text.items():
        print("", "=" * 80, *crates, "", text, sep="\n")


if __name__ == "__main__":
    main()
