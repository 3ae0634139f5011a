"""Files of release 0.8.0, which numbered the attributes of some NNX classes."""

import numpy as np
import pytest
from flax import nnx

import gossamer
from gossamer.core.quantization.files import network_file

from ....arrays import draw
from ....logs import logs_nothing

X = draw(8, 64)
# As release 0.8.0 lists them for `Classifier`; it counts an attribute of NNX's own first.
NUMBERED = {
    "head/bias": "1/bias",
    "head/kernel": "1/kernel",
    "layer/bias": "2/1",
    "layer/kernel": "2/2",
    **{f"norm/{name}": f"3/{name}" for name in ("bias", "mean", "scale", "var")},
}


class Classifier(nnx.Module):
    def __init__(self, seed=0):
        rngs = nnx.Rngs(seed)
        self.layer, self.head = nnx.Linear(64, 64, rngs=rngs), nnx.Linear(64, 64, rngs=rngs)
        self.norm = nnx.BatchNorm(64, use_running_average=True, rngs=rngs)
        for module in self, self.layer:  # as qwix does for LoRA
            kind = type(module)
            module.__class__ = type(kind)(kind.__name__, (kind,), {})

    def __call__(self, x):
        return self.head(nnx.relu(self.norm(self.layer(x))))


@pytest.mark.release
def test_numbered_statistics_are_loaded_without_a_warning(tmp_path):
    model = gossamer.quantize(Classifier(), gossamer.q4_0())
    model.norm.mean[...] = X[0]
    expected = model(X)
    gossamer.pack_model(model).save(path := tmp_path / "model.safetensors")
    arrays, notes = network_file.read_leaves(path)
    notes["untrained"] = [NUMBERED[name] for name in notes["untrained"]]
    network_file.write(path, {NUMBERED[name]: x for name, x in arrays.items()}, {}, notes)
    assert network_file.read_leaves(path)[1]["untrained"] == ["3/mean", "3/var"]
    with logs_nothing():
        loaded = gossamer.load_pretrained(path, Classifier(1))
    np.testing.assert_allclose(loaded(X), expected, atol=1e-5)  # sums of 64 terms
