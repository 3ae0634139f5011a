"""For transducers of other programs: what these gave, and the same outputs here."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest


@pytest.fixture(scope="session")
def read_reference() -> Callable[[str], tuple[dict[str, Any], dict[str, Any]]]:
    """``name -> (outputs, tensors of the checkpoint)`` from a file of this folder."""

    def read(name: str) -> tuple[dict[str, Any], dict[str, Any]]:
        with np.load(Path(__file__).with_name(name)) as file:
            arrays = dict(file)
        tensors = {
            name.removeprefix("state/"): x.astype(np.float32)
            for name, x in arrays.items()
            if name.startswith("state/")
        }
        return arrays, tensors

    return read


@pytest.fixture(scope="session")
def find_logits() -> Callable[..., jax.Array]:
    """``(transducer, features, labels) -> logits`` at every frame after every label and before."""

    def find(transducer: Any, features: np.ndarray, labels: np.ndarray) -> jax.Array:
        labels = np.pad(labels, ((0, 0), (1, 0)), constant_values=transducer.blank)

        @jax.jit
        def run(params: Any) -> jax.Array:
            encoded = transducer.encode(params["encoder"], features[None])
            predicted, _ = transducer.predict(params["predictor"], labels)
            return transducer.join(params["joiner"], encoded[:, :, None], predicted[:, None])

        return run(transducer.params)

    return find
