"""Writes the files of `examples/train_rnnt.py`, with their outputs, for `rnnt_example_test.py`.

Run it with the Python of a release, in an empty folder, and name that release's example:

    python rnnt_example.py RELEASE/examples/train_rnnt.py rnnt-0.10.0.tar.xz
"""

import runpy
import sys
import tarfile
from pathlib import Path

import jax
import numpy as np

import gossamer

WORDS = ["", "no", "yes", "zwölf"]
FEATURES = np.random.default_rng(0).normal(size=(2, 6, 512)).astype(np.float32)
PADDINGS = np.arange(6) >= np.array([[6], [4]])
LABELS = np.array([[1, 3], [2, 0]], np.int32)


def measure(example, model, params):
    """Returns the encoder's output and the best labels for `FEATURES`."""
    frames, _ = jax.jit(lambda p: model.apply(p, FEATURES, PADDINGS, method="encode"))(params)
    best = example["search"](model, params, FEATURES, PADDINGS)
    return {"frames": np.asarray(frames)[~PADDINGS], "labels": np.asarray(best)}


def write(example_path, archive_path):
    """Saves a model by the example's own function."""
    example, run = runpy.run_path(example_path), Path("rnnt")
    model = example["create_model"](WORDS)
    params = jax.jit(model.init)(jax.random.key(0), FEATURES, PADDINGS, LABELS)
    # Each array repeats its first 101 numbers, so that the archive is small.
    params = jax.tree.map(lambda x: np.resize(np.ravel(x)[:101], x.shape), params)
    run.mkdir()
    example["save"](run, WORDS, params)
    stored = gossamer.load_pretrained(run / "rnnt.safetensors", model).params
    np.savez(run / "outputs.npz", **measure(example, model, stored))

    def anonymous(member):
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(archive_path, "w:xz") as archive:
        archive.add(run, filter=anonymous)


if __name__ == "__main__":
    write(*sys.argv[1:])
