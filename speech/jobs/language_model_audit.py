"""Audit of a quantized language model: products per label and bytes, as tables."""

import os

import jax.numpy as jnp

from ...core.quantization import audit
from ...core.quantization.files import model_size, packing
from ..config import packed_language_model
from . import language_model


def is_language_model(path: str | os.PathLike) -> bool:
    """Whether a path is the run folder of a language model or its packed file."""
    return packing.read_format(packed_language_model.find(path)) in packed_language_model.FORMATS


def describe(path: str | os.PathLike) -> str:
    """Audits a quantized language model, given its run folder or packed file.

    Returns:
        Two tables: the products and lookups of one decoding step, and the bytes of each tensor.

    Raises:
        ValueError: if the model, or a tensor that its policy names, is in float.
    """
    trained = language_model.load(path)
    model = trained.model
    if model.policy is None:
        raise ValueError(
            f"{os.fspath(path)}: a language model in float; quantize it by `gossamer train "
            f"language-model --model {os.fspath(path)} --quantize POLICY`, with `--optimizer.steps "
            "0` without training."
        )

    def step(variables, tokens):
        return model.apply(variables, tokens, model.initial_state(1), method="step")

    products = audit.audit(
        step,
        trained.params,
        jnp.zeros(1, jnp.int32),
        policy=model.policy,
        params=trained.params["params"],
    )
    sizes = model_size.compression_report(trained.params)
    return f"{audit.table(products)}\n\n{model_size.table(sizes)}"
