"""Measures each figure at a usual size and at a larger one, and prints how it grows. KV names the binary [default: target/dist/kv]."""

import argparse
import contextlib
import itertools
import json
import math
import os
import shutil
import statistics
import sys
from collections import defaultdict
from pathlib import Path

import large_values
import listings
import throughput
from harness import KV
from section import Setup

SECTIONS = {it.name: it for it in [*listings.SECTIONS, *large_values.SECTIONS, *throughput.SECTIONS]}


def arguments():
    described = "\n".join(f"  {name:12}{it.about}" for name, it in SECTIONS.items())
    parser = argparse.ArgumentParser(
        prog="tests/scale/run",
        description=__doc__,
        epilog=f"sections:\n{described}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("sections", nargs="*", metavar="SECTION", help="what to measure [default: all]")
    parser.add_argument("--baseline", type=Path, metavar="KV", help="also measure this binary, in turns")
    parser.add_argument(
        "--only", action="append", metavar="NAME", help="take only this measurement of a section; can be repeated"
    )
    parser.add_argument("--turns", type=int, default=3, help="measurements behind each median [default: 3]")
    parser.add_argument("--shrink", type=int, default=1, metavar="FACTOR", help="divide the amounts of data by this")
    parser.add_argument(
        "--patience", type=float, default=3600, metavar="SECONDS", help="the longest wait [default: 3600]"
    )
    parser.add_argument("--json", action="store_true", help="print one line of JSON for each figure")
    options = parser.parse_args()
    options.sections = options.sections or list(SECTIONS)
    options.binaries = {"baseline": str(options.baseline.resolve())} if options.baseline else {}
    options.binaries["own"] = KV
    for name in options.sections:
        if name not in SECTIONS:
            parser.error(f"there is no section {name}; the sections are: {' '.join(SECTIONS)}")
    for binary in options.binaries.values():
        if not os.access(binary, os.X_OK):
            parser.error(f"{binary} is no program; build it with cargo build --profile dist, or set KV")
    if "seaweedfs" in options.sections and not shutil.which("weed"):
        parser.error("the section seaweedfs needs SeaweedFS's weed in the PATH")
    if min(options.turns, options.shrink) < 1:
        parser.error("--turns and --shrink must be at least 1")
    return options


def selected(section, measurements, names):
    """The measurements with these names, or all of them if no name is given."""
    if not names:
        return measurements
    known = [measurement.__name__ for measurement in measurements]
    for name in names:
        if name not in known:
            sys.exit(f"the section {section.name} has no measurement {name}; it has: {' '.join(known)}")
    return [measurement for measurement in measurements if measurement.__name__ in names]


def measure(section, sizes, options):
    """The medians by figure and build, one for each size. All clusters stay up, so that the turns can alternate."""
    results = defaultdict(lambda: {build: [[] for _ in sizes] for build in options.binaries})
    with contextlib.ExitStack() as clusters:
        measurements = {}
        for (step, size), (build, binary) in itertools.product(enumerate(sizes), options.binaries.items()):
            print(f"{section.name}: preparing {size:,} {section.unit} for {binary}", file=sys.stderr)
            setup = Setup(binary, size, options.shrink, options.patience, clusters)
            measurements[build, step] = selected(section, section.prepare(setup), options.only)
        for index, own in enumerate(measurements["own", 0]):
            for turn in range(options.turns):
                print(f"{section.name}: {own.__name__}, turn {turn + 1} of {options.turns}", file=sys.stderr)
                # A drift in the machine's speed then favours no build and no size.
                order = list(measurements) if turn % 2 == 0 else reversed(measurements)
                for build, step in order:
                    os.sync()
                    for figure, value in measurements[build, step][index]().items():
                        print(f"  {build}, {sizes[step]:,} {section.unit}: {figure}: {value:.4g}", file=sys.stderr)
                        results[figure][build][step].append(value)
    return {
        figure: {build: [statistics.median(turns) for turns in by_size] for build, by_size in builds.items()}
        for figure, builds in results.items()
    }


def ratio(value, base):
    """``None`` if a wait has not ended, or if there is nothing to compare with."""
    if base == 0 or math.inf in (value, base):
        return None
    return value / base


def cell(value):
    if value is None:
        return f"{'-':>10}"
    if value == math.inf:
        return f"{'too long':>10}"
    return f"{value:10,.0f}" if value >= 100 else f"{value:10.3g}"


def print_table(section, sizes, medians):
    heads = [f"{size:,}" for size in sizes] + ["growth"]
    print(f"\n{section.name + ', by ' + section.unit:64}" + "".join(f"{head:>10}" for head in heads))
    for figure, builds in medians.items():
        rows = {build: [*values, ratio(values[1], values[0])] for build, values in builds.items()}
        if "baseline" in builds:
            rows["ratio"] = list(map(ratio, builds["own"], builds["baseline"], strict=True))
        for row, (label, values) in enumerate(rows.items()):
            print(f"  {figure if row == 0 else '':52}{label:10}" + "".join(map(cell, values)), flush=True)


def print_json(section, sizes, medians):
    for figure, builds in medians.items():
        document = {"section": section.name, "figure": figure, "unit": section.unit, "sizes": sizes}
        for build, values in builds.items():
            ended = [None if value == math.inf else value for value in values]
            document[build] = {"medians": ended, "growth": ratio(values[1], values[0])}
        print(json.dumps(document), flush=True)


def main():
    options = arguments()
    for name in options.sections:
        section = SECTIONS[name]
        sizes = section.sizes_for(options.shrink)
        medians = measure(section, sizes, options)
        (print_json if options.json else print_table)(section, sizes, medians)


if __name__ == "__main__":
    main()
