"""``gossamer bench``: list or run benchmarks; records machine and versions."""

import datetime
import json
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

from ..core.files import whole_file
from ..core.guards.texts import show
from . import benchmark_scripts
from ._messages import HELP_FLAGS
from .benchmark_scripts import Script

USAGE = """usage: gossamer bench NAME [options of NAME]

Run a benchmark that compares gossamer with other libraries on the same inputs. Its output, the
machine and all versions are stored in runs/bench/NAME-TIME.json (GOSSAMER_BENCH sets the folder).

{names}

examples:
  gossamer bench gpu
  gossamer bench lstm --help
  gossamer bench study --networks resnet18 vgg19 --batches 1 16"""

ELSEWHERE = "the others are in the repository's benchmarks folder: run this from a checkout"
WIDTH = 26  # characters of the column of names
STUDY = "Compares distributed training methods across batch sizes, on image classification"


def main(words: list[str]) -> int:
    """Runs ``gossamer bench`` with the words after it; returns the exit status.

    The first word names a benchmark, which gets the others as its options; without one, all are
    listed. Only `study` is part of the package. The others are scripts of the repository, which run
    in a process of their own.
    """
    if words[:1] == ["study"]:
        from . import bench_study

        return bench_study.main(words[1:])
    scripts = benchmark_scripts.find()
    if not words or words[0] in HELP_FLAGS:
        show(USAGE.format(names=_list(scripts)))
        return 0
    name, *options = words
    if name not in scripts:
        known = ", ".join(["study", *scripts])
        raise ValueError(
            f"no benchmark {name!r}; choose from {known}."
            if scripts
            else f"no benchmark {name!r}: an installed gossamer has the study alone; {ELSEWHERE}."
        )
    if "-h" in options or "--help" in options:
        command = [sys.executable, scripts[name].path, *options]
        return subprocess.run(command, env=_environment(scripts[name])).returncode
    return _run(scripts[name], options)


def _environment(script: Script) -> dict[str, str]:
    """Lets a script, benchmarks/FIELD/NAME.py, and its processes find their helpers."""
    return os.environ | {"GOSSAMER_BENCHMARKS": str(script.path.parents[1])}


def _list(scripts: dict[str, Script]) -> str:
    """Lists each benchmark, its purpose, and which other libraries are installed."""
    lines = [
        "benchmarks (+ installed, - missing libraries for comparison):",
        f"  {'study':<{WIDTH}}{STUDY}",
    ]
    for name, script in scripts.items():
        lines.append(f"  {name:<{WIDTH}}{script.purpose}")
        if script.peers:
            marks = (
                f"{'+' if version else '-'} {peer}" for peer, version in script.versions().items()
            )
            lines.append(f"  {'':<{WIDTH}}{'  '.join(marks)}")
    # An installed package has no scripts, so say where they are.
    return "\n".join(lines if scripts else [*lines, f"  ({ELSEWHERE})"])


def _run(script: Script, options: list[str]) -> int:
    """Runs a benchmark script in a subprocess, echoing its output; returns its exit status.

    The output, the machine and all versions are recorded in a JSON file, in the folder
    `GOSSAMER_BENCH` or else in runs/bench.
    """
    # With -u the script does not buffer its output, which then shows as it comes.
    command = [sys.executable, "-u", str(script.path), *options]
    if script.name == "gpu":  # It writes its own record, and must get signals to end its workers.
        os.execve(sys.executable, command, _environment(script))
    missing = [peer for peer, version in script.versions().items() if not version]
    if missing:
        show(f"without {', '.join(missing)}: pip install {' '.join(missing)}", file=sys.stderr)
    started, clock = datetime.datetime.now(datetime.UTC), time.perf_counter()
    lines = []
    with subprocess.Popen(
        command, env=_environment(script), stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                show(line, end="")
                lines.append(line.rstrip("\n"))
        except BrokenPipeError:  # the output pipe was closed
            process.terminate()
            raise
    from ..core.runs import run_folder  # late: NumPy and JAX take a second to import

    host = benchmark_scripts.describe_host()
    record = {
        "command": shlex.join(["gossamer", "bench", script.name, *options]),
        "started": started.isoformat(timespec="seconds"),
        "seconds": round(time.perf_counter() - clock, 1),
        "exit_status": process.returncode,
        "host": host,
        "versions": run_folder.versions() | script.versions(),
        "output": lines,
    }
    folder = Path(os.environ.get("GOSSAMER_BENCH", "runs/bench"))
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{script.name}-{started:%Y%m%d-%H%M%S}.json"
    whole_file.write_text(path, json.dumps(record, indent=1) + "\n")
    show("\n" + ", ".join(f"{what} {value}" for what, value in host.items()))
    show(", ".join(f"{name} {version or 'absent'}" for name, version in record["versions"].items()))
    show(path)
    return process.returncode
