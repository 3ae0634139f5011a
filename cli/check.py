"""``gossamer check``: compare a GPU or TPU with the CPU."""

import dataclasses
import json
import os
import sys
import time
import warnings
from pathlib import Path

import tyro

from ..core.files import own_files, whole_file
from ..core.guards import installation
from ..core.guards.texts import show
from ._devices import comparison, report
from ._devices.check import Check, Devices
from ._parsing import parse

DESCRIPTION = """Check that gossamer computes the same results on your GPU or TPU as on the CPU.

Runs small test computations on both devices, starting with the README's examples, and times each
one against its plain baseline. Exits with status 1 if any check fails. Nothing is downloaded or
uploaded. The report is a small file with no personal data, which you can attach to a bug report.

examples:
  gossamer check
  gossamer check diloco quantize"""

_HEADER = f"{'':21}{'':8}{'distance':>9}{'tolerance':>11}{'ms':>9}{'plain, ms':>11}  plain is"
_SHOWN_CHARACTERS = 1000  # of an error; a compiler's may hold the whole program


@dataclasses.dataclass(frozen=True)
class _Arguments:
    checks: tyro.conf.Positional[tuple[str, ...]] = ()
    """Checks to run. Defaults to all checks."""
    output: Path = Path("gossamer-check.json")
    """File to write the report to."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer check`` with the words after it; returns the exit status."""
    arguments = parse(_Arguments, words, "check", DESCRIPTION)
    whole_file.check_folder(arguments.output)
    with own_files.protect([arguments.output], overwrite=arguments.overwrite):
        return _run_all(arguments)


def _run_all(arguments: _Arguments) -> int:
    """Runs the checks, and updates the report before each one; returns the exit status."""
    devices, of_cpu = comparison.find_devices()
    from ._devices import catalog  # late: it imports flax and the fields

    checks, faults = catalog.choose(arguments.checks), installation.find_faults()
    machine = report.describe_machine(devices)
    machine["installation_faults"] = faults
    entries: dict[str, report.Entry] = {}
    start = time.perf_counter()

    def save(verdict: str) -> None:
        seconds = round(time.perf_counter() - start)
        content = {"verdict": verdict, "seconds": seconds, **machine, "checks": entries}
        whole_file.write_text(arguments.output, json.dumps(content, indent=1) + "\n")

    show(f"{len(devices)} x {machine['device']}, jax {machine['versions']['jax']}\n\n{_HEADER}")
    for name, check in checks.items():
        save(f"Stopped in {name}.")  # which stays if a compiler ends the process
        entries[name] = _run(name, check, devices, of_cpu)

    failed = [name for name, entry in entries.items() if entry["outcome"] != report.PASSED]
    verdict = _give_verdict(len(checks), failed, faults, devices)
    save(verdict)
    show(f"\n{verdict}\nThe report is {arguments.output}. It has been sent nowhere.")
    return 1 if failed or faults else 0


def _run(name: str, check: Check, devices: Devices, of_cpu: Devices) -> report.Entry:
    """Runs a check, prints its row, and returns its entry of the report."""
    show(f"{name:21}", end="")
    with warnings.catch_warnings(record=True) as caught:
        try:
            found = comparison.compare(check, devices, of_cpu)
        except Exception as error:  # Tracing, compiling and running fail in many classes.
            if os.environ.get("GOSSAMER_DEBUG"):
                raise
            entry = report.describe_error(error)
            details = f"{type(error).__name__}: {str(error)[:_SHOWN_CHARACTERS]}"
        else:
            entry = report.describe_comparison(check, found)
            times = f"{1e3 * found.seconds:9.2f}{1e3 * found.plain_seconds:11.2f}"
            details = f"{found.distance:9.1e}{check.tolerance:11.0e}{times}  {check.counterpart}"
    show(f"{entry['outcome']:8}{details}")
    for warning in caught:
        show(f"gossamer: warning: {warning.message}", file=sys.stderr)
    if caught:
        entry["warnings"] = sorted({report.describe_warning(warning) for warning in caught})
    return entry


def _give_verdict(num_checks: int, failed: list[str], faults: list[str], devices: Devices) -> str:
    kind = devices[0].device_kind
    if faults:
        return f"FAILED: {' '.join(faults)}"
    if failed:
        return f"FAILED on {kind}: {', '.join(failed)}."
    passed = f"PASSED on {kind}: {num_checks} of {num_checks}."
    if devices[0].platform == "cpu":
        return f"{passed} JAX finds no GPU or TPU, so the CPU was compared with itself."
    return passed
