"""Shows that the randomised test finds planted bugs: ``pytest -s tests/backup/randomised/planted.py``, with a build that has them."""

import re
from pathlib import Path

import pytest
from support import SEED
from test_randomised import play

SEEDS = 40
ROOT = Path(__file__).parents[3]
BUGS = [
    name
    for file in ("client/s3/src/planted.rs", "cli/src/copy/planted.rs")
    for name in re.findall(r'=> "(.*)"', (ROOT / file).read_text())
]


def first_difference(bug):
    for seed in range(SEED, SEED + SEEDS):
        try:
            play(seed, bug)
        except AssertionError as error:
            return seed, error
    pytest.fail(f"{SEEDS} seeds do not find it")


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug):
    seed, error = first_difference(bug)
    print(f"{bug}: seed {seed}: {str(error).splitlines()[0][:150]}")
