"""Times gossamer on your GPU beside PyTorch and qwix, and checks every result against float32.

    pip install torch torchaudio qwix  # optional
    gossamer bench gpu
    gossamer bench gpu ctc matmul --sizes large --time-limit 60
    gossamer bench gpu --publish runs/bench/gpu-TIME.json

From a source tree in a folder named gossamer, with its parent on PYTHONPATH, the command is
`python -m gossamer.benchmarks.devices.gpu`. The JSON file is rewritten after every result, so it
survives a crash or a kill. The exit status is 1 if a case failed, was wrong or was not finished.

Without an accelerator, the rows are compiled for a described GPU and counted. That needs JAX's
CUDA plugin: `make .venv/.cuda`, and PYTHONPATH=.venv/cuda. `--sizes tiny` runs on a CPU instead.
"""

import argparse
import datetime
import functools
import importlib.metadata
import importlib.util
import os
import platform
import shlex
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import gossamer
from gossamer.benchmarks._gpu import report, scheduler, worker
from gossamer.benchmarks._gpu.rows import ROWS, SIZES, Case
from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks.analysis import gpus
from gossamer.cli.benchmark_scripts import describe_host
from gossamer.core.files import whole_file
from gossamer.core.guards import gpu_memory, resources

PACKAGES = "jax", "flax", "optax", "torch", "torchaudio", "qwix"
TIME_LIMIT = 450  # seconds, of measurements
WORKER_BYTES = 6e9  # of the device's memory, and of the host's, that a worker takes on average


def parse(words: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "gossamer bench gpu", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("rows", nargs="*", help=f"of {', '.join(ROWS)}; all by default")
    add("--sizes", nargs="+", choices=SIZES, default=["large", "small"])
    add("--time-limit", type=float, help=f"in seconds; {TIME_LIMIT} by default, and none to count")
    add("--processes", type=int, help="that compile at once; by default as cores and memory allow")
    add("--output", type=Path, help="the JSON file; runs/bench/gpu-TIME.json by default")
    add("--gpu", choices=gpus.BY_NAME, default="H100", help="to count for, without an accelerator")
    add("--publish", type=Path, metavar="JSON", help="only put this record into the manual")
    options = parser.parse_args(words)
    if unknown := [name for name in options.rows if name not in ROWS]:
        raise ValueError(f"no row {unknown[0]!r}; choose from {', '.join(ROWS)}.")
    if options.processes is not None and options.processes < 1:
        raise ValueError(f"`--processes` must be at least 1, got {options.processes}.")
    return options


def list_jobs(rows: Sequence[str], sizes: Sequence[str], is_counted: bool) -> list[list[Case]]:
    """Groups the cases by the process that runs them, in the order in which these start."""
    jobs: dict[Any, list[Case]] = {}
    for size in sizes:
        for name in rows:
            for contender in ROWS[name].contenders:
                is_pytorch = "torch" in contender.packages
                is_timed = contender.reference is not None
                if is_counted and not (ROWS[name].is_countable and is_timed and not is_pytorch):
                    continue
                if all(map(importlib.util.find_spec, contender.packages)):
                    is_alone = ROWS[name].compiles_long and not is_pytorch
                    job = name, size, is_pytorch, contender.name if is_alone else None
                    jobs.setdefault(job, []).append(Case(name, size, contender))
    return list(jobs.values())


def find_version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def main(words: Sequence[str] | None = None) -> None:
    words = sys.argv[1:] if words is None else words
    options, start = parse(words), time.monotonic()
    if options.publish:
        report.publish(report.read(options.publish))
        print(f"{report.STORED}\n{report.PAGE}")
        return
    gpu_memory.share()
    import jax  # late: every worker imports this file, and PyTorch's need no JAX

    device = jax.devices()[0]
    is_counted = device.platform == "cpu" and options.sizes != ["tiny"]
    if is_counted and not importlib.util.find_spec("jax_plugins"):
        print(report.format_tables(report.read(report.STORED)))
        print("\nThese are the stored figures: JAX finds no accelerator. To count this checkout,")
        print("run `make .venv/.cuda`, and set PYTHONPATH=.venv/cuda.")
        return
    os.environ["JAX_ENABLE_COMPILATION_CACHE"] = "false"  # It would hide the time of compilation.
    if is_counted:
        print(f"JAX finds no accelerator, so the rows are counted for the {options.gpu}.")
        os.environ["JAX_PLATFORMS"] = "cpu"  # The workers need not look for a GPU again.

    now = datetime.datetime.now(datetime.UTC)
    path = options.output
    if path is None:
        path = Path(os.environ.get("GOSSAMER_BENCH", "runs/bench"), f"gpu-{now:%Y%m%d-%H%M%S}.json")
        path.parent.mkdir(parents=True, exist_ok=True)
    whole_file.check_folder(path)
    rows, sizes = dict.fromkeys(options.rows or ROWS), dict.fromkeys(options.sizes)
    jobs = list_jobs([*rows], [*sizes], is_counted)
    results = report.Results([case for job in jobs for case in job])
    versions = {"gossamer": gossamer.__version__, "Python": platform.python_version()}
    record = {
        "command": shlex.join(["gossamer", "bench", "gpu", *words]),
        "started": now.isoformat(timespec="seconds"),
        "device": gpus.BY_NAME[options.gpu].name if is_counted else device.device_kind,
        "is_counted": is_counted,
        "host": describe_host(),
        "versions": versions | {package: find_version(package) for package in PACKAGES},
        "results": results.figures,
    }
    report.write(path, record)

    memory = min(resources.count_memory(), (device.memory_stats() or {}).get("bytes_limit", 1e15))
    processes = options.processes or max(
        1, min(resources.count_cores(), int(memory / WORKER_BYTES))
    )
    limit = options.time_limit or (1e6 if is_counted else TIME_LIMIT)
    work = functools.partial(worker.run, counted_gpu=options.gpu if is_counted else None)
    for key, found in scheduler.run(jobs, work, processes, start + limit - time.monotonic()):
        results.add(key, found)
        record["seconds"] = time.monotonic() - start
        report.write(path, record)
        if "ms" in found or "error" in found or is_counted:
            outcome = f"{found['ms']:.3f} ms" if "ms" in found else found.get("error", "counted")
            print(f"{record['seconds']:4.0f} s  {key}: {outcome:.80}", flush=True)

    print("", report.format_kernels(record), report.format_tables(record), path, sep="\n\n")
    if problems := results.list_problems(is_counted):
        raise SystemExit("\n".join(problems))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # ends the workers too
    plain_errors.run(main)
