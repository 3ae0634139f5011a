"""Converts packed weights back to floats that an optimizer trains; `packing` has the terms."""

import dataclasses
from typing import Any

import jax

from ...jax_tools.trees import join
from .._tracing import plan
from .._tracing.editions import CURRENT_EDITION, find_edition
from .._tracing.stored import is_stored
from .._tracing.traced import has_weights, is_weight
from .._tracing.trainable import of_stored, register_with_flax
from ..modules.frameworks import ModuleFunction, as_function
from ..policy import is_quantized


def trainable(params: Any, *, release: str | None = None) -> Any:
    """Converts packed quantized weights to float parameters that any optimizer can fine-tune.

    Pass the result to the network's `apply`, or to a function wrapped in `deployed`. Before
    training, the outputs are exactly those of the packed weights. Training can change the quantized
    values themselves, which `distill` leaves frozen. Afterwards, pack the weights again with
    `pack_model`.

    Use `trainable` when you start from a packed model, such as the result of `quantize_pretrained`.
    For quantization-aware training of a float model, `quantize` is recommended; use
    `straight_through` if you can change only the optimizer, or `fake_quantize` to write your own
    quantized layers.

    Args:
        params: the parameters of a `PretrainedNetwork`, a subtree of them, or its `module`.
        release: pass "0.5.0" for a checkpoint or packed file of that release, in which the
            quantization range did not grow with the weights. By default, each weight keeps the
            rules that it was packed with.

    Returns:
        A pytree or module like `params`, with float arrays in place of each packed weight.

    Example:
        >>> apply = lambda params, x: x @ params["kernel"]
        >>> params = {"kernel": jax.random.normal(jax.random.key(0), (64, 32))}
        >>> batches = list(jax.random.normal(jax.random.key(1), (10, 32, 64)))
        >>> small = gossamer.quantize_pretrained(apply, params, batches)
        >>> loss = lambda params: jnp.mean(small.apply(params, batches[0]) ** 2)
        >>> gradients = jax.grad(loss)(gossamer.trainable(small.params))
    """
    edition = find_edition(release)
    # An NNX or Equinox module holds its own arrays: convert these, and bind them to a copy.
    if isinstance(function := as_function(params), ModuleFunction):
        module_weights = function.library.find_weights(params).values()
        if any(isinstance(weight, plan.Parameter) for weight in module_weights):
            return params  # A module from `quantize` has trainable float weights already.
        arrays = function.library.take_arrays(params)
        return function.bind(trainable(arrays, release=release))
    if not has_weights(params):
        raise ValueError(
            "`params` contains no quantized weights. Pass `trainable` the `.params` of a network "
            "returned by `quantize_pretrained`, `pack_model` or `load_pretrained`."
        )
    if any(map(is_quantized, jax.tree.leaves(params, is_weight))):
        raise ValueError(
            "`params` holds the codes of a speech model with a named policy. Convert them with "
            "the quantized model's `from_float(params)`, or open a recognizer's file with "
            "`gossamer.speech.load_trainable`."
        )
    register_with_flax()

    def unpack(path: Any, leaf: Any) -> Any:
        """Converts a packed weight to a `Trainable`; returns any other leaf unchanged."""
        if not is_stored(leaf):
            return leaf
        # A file of release 0.5.0 does not record its edition, so `release` supplies it.
        is_older_release = edition < CURRENT_EDITION.in_files
        stored = dataclasses.replace(leaf, edition=edition) if is_older_release else leaf
        return of_stored(stored, join(path))

    return jax.tree.map_with_path(unpack, params, is_leaf=is_weight)
