"""Compares multi-host fault recovery with torchft when hosts are killed, freeze or rejoin.

    pip install '.[ray]' pandas 'torch>=2.13' torchft 'opentelemetry-sdk<1.40'
    sudo "$(command -v python)" benchmarks/learners/unattended.py books.txt

Three hosts are network namespaces with Debian's hosts file, behind links of 100 Mbit/s. They train
an MLP to predict the next letter, with `diloco` under `run_elastic`. It takes about 12 minutes.
"""

import argparse
import tempfile
from pathlib import Path

from gossamer.benchmarks._churn import faults
from gossamer.benchmarks._churn.elastic_training import Settings
from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.benchmarks._links import task


def tabulate(engine: str, recoveries: dict[str, faults.Recovery]) -> None:
    print(f"\n| {engine} | Recovery, s | Idle, s | Repeated steps | Repeated, s |\n{'|---' * 5}|")
    for name, found in recoveries.items():
        cells = [faults.FAULTS[name].title, f"{found.seconds:.1f}", f"{found.idle_seconds:.1f}"]
        cells += [str(found.repeated_steps), f"{found.repeated_seconds:.1f}"]
        print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Recovery of multi-host training from faults.")
    parser.add_argument("text", type=Path, help="a plain text of at least 100,000 letters")
    parser.add_argument("--steps", type=int, default=1120)
    options = parser.parse_args()
    peers.require("ray")
    peers.require("pandas")
    with tempfile.TemporaryDirectory() as data:
        task.prepare(options.text, Path(data))
        settings = Settings(data, options.steps)
        recoveries, loss = faults.run_gossamer(settings, list(faults.FAULTS))
        tabulate("run_elastic", recoveries)
        if peers.find("torchft"):
            tabulate("torchft", faults.run_torchft(settings))
        _, undisturbed = faults.run_gossamer(settings._replace(pause=0), [])  # only for its loss
    change = loss / undisturbed - 1
    print(f"\nValidation loss: {loss:.4f}, undisturbed {undisturbed:.4f} ({change:+.2%})")


if __name__ == "__main__":
    plain_errors.run(main)
