"""A node of Ray on one of the benchmark's hosts: ``python -m MODULE ADDRESS HEAD:PORT``."""

import importlib
import sys

from ...core.asynchrony import _ray_cluster


def serve(address: str, head: str) -> None:
    """Runs a node with one core until it is killed; the head, if `head` is on its address."""
    head_address, port = head.split(":")
    if address == head_address:
        role = ["--head", f"--port={port}", "--include-dashboard=false"]
    else:
        role = [f"--address={head}"]
    resources = ["--num-cpus=1", f"--object-store-memory={2**31}"]
    command = importlib.import_module("ray.scripts.scripts").start
    with _ray_cluster.isolated(address):
        command([*role, f"--node-ip-address={address}", *resources, "--block"])


if __name__ == "__main__":
    serve(*sys.argv[1:])
