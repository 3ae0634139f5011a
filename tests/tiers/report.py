"""Sums up a recording: each tier's cost and share of statements, and what the first one leaves out.

    .venv/bin/python -m tests.tiers.report FOLDER

Its exit status is 1 if the first tier does not run a listed function or a command to its end.
"""

import collections
import json
import sys
from pathlib import Path

from docs.api_pages import names

from .statements import ROOT

NUM_SLOWEST = 10
# They run examples, and compare no result with an oracle.
WITHOUT_ORACLE = "tests/docstrings_test.py", "tests/readme_test.py"
NEED_RAY = "cli/head.py", "cli/node.py", "core/asynchrony/ray_runtime.py"  # the first tier has none


def read(folder):
    """The lines of tests, and by place and name those of shared fixtures; of each the last one."""
    tests, fixtures = {}, {}
    for path in sorted(folder.glob("tests-*.jsonl"), key=lambda path: path.stat().st_mtime):
        for line in map(json.loads, path.read_text().splitlines()):
            if "test" in line:
                tests[line["test"]] = line
            elif "fixture" in line:
                fixtures[line["place"], line["fixture"]] = line
    return [*tests.values()], fixtures


def find_tier(test):
    return 1 + ("slow" in test["marks"]) + ("release" in test["marks"])


def with_fixtures(tests, fixtures):
    """The lines of some tests, and once each those of the shared fixtures that they use."""
    used = [
        line
        for (place, name), line in fixtures.items()
        if any(name in test["fixtures"] and test["test"].startswith(place) for test in tests)
    ]
    return [*tests, *used]


def list_promised(statements):
    """By name, the statements that show that a listed function or class, or a command, has run.

    Those are the returns and the last statement of a function; of a class, those of any method.
    """
    modules = names.read_modules(ROOT)
    places = {
        name: (member.filepath.relative_to(ROOT).as_posix(), member.name)
        for name, member in names.shortest_names(modules).items()
        if member.is_function or member.is_class
    }
    places |= {file: (file, "main") for file, _, _, _ in statements if file.startswith("cli/")}
    endings = collections.defaultdict(set)
    for number, (file, function, _, is_ending) in enumerate(statements):
        if file in NEED_RAY:
            continue
        if is_ending and (function == "main" or not file.startswith("cli/")):
            endings[file, function.partition(".")[0]].add(number)
    return {name: endings[place] for name, place in places.items() if place in endings}


def main(folder):
    statements = json.loads(Path(folder, "statements.json").read_text())
    tests, fixtures = read(Path(folder))
    print("tier  cases  minutes  most MB  statements, with the tiers before")
    covered = set()
    for tier in sorted({find_tier(test) for test in tests}):
        cases = [test for test in tests if find_tier(test) == tier]
        lines = with_fixtures(cases, fixtures)
        covered.update(*(line["statements"] for line in lines))
        minutes = sum(line["seconds"] for line in lines) / 60
        most = max(test["megabytes"] for test in cases)
        print(f"{tier:4}{len(cases):7}{minutes:9.1f}{most:9}  {len(covered) / len(statements):.1%}")
        for test in sorted(cases, key=lambda test: -test["seconds"])[:NUM_SLOWEST]:
            print(f"{test['seconds']:18.0f} s  {test['test']:.120}")

    first = [x for x in tests if find_tier(x) == 1 and not x["test"].startswith(WITHOUT_ORACLE)]
    covered = set().union(*(line["statements"] for line in with_fixtures(first, fixtures)))
    missing = [name for name, endings in list_promised(statements).items() if not endings & covered]
    print("Not run by the first tier:", ", ".join(missing) or "nothing")
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
