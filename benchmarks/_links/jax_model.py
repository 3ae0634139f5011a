"""The network of a task in JAX: the perceptron, or MiniLM with a head."""

from typing import Any

import jax

from . import task


def first_weights(kind: task.Task, rows: task.Batch, seed: int) -> dict[str, Any]:
    """The weights that a run begins with."""
    params: dict[str, Any] = task.draw_weights(kind, rows, seed)
    if kind.is_fine_tuning:
        from ...language.hub import minilm

        params["encoder"] = minilm.load_minilm(task.WIDTH).params
    return params


@jax.jit
def logits(params: Any, batch: Any) -> jax.Array:
    """[rows, texts or 1, classes]."""
    if "encoder" not in params:
        return task.predict_letters(params, batch["ids"], jax.nn.relu)
    from ...language.config import MINILM
    from ...language.networks import Encoder

    encoder = Encoder(MINILM, len(params["encoder"]["tokens"]))
    states = encoder.apply(
        {"params": params["encoder"]}, batch["ids"], positions=batch["positions"]
    )
    return batch["pool"] @ states @ params["head"]
