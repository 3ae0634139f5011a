"""The file of a user's Linen or NNX transducer, which is loaded beside the module's own code.

`module_transducer` gives the methods that the module needs, and `config.packed_module` the header.
"""

import functools
import os
from typing import Any

import jax
import jax.numpy as jnp
from jax.interpreters import partial_eval

from ....core import quantization
from ....core.files import whole_file
from ....core.jax_tools.trees import named_leaves
from ....core.quantization._tracing.stored import is_stored
from ....core.quantization._tracing.traced import has_weights
from ....core.quantization.files import packed_file
from ....core.quantization.modules import frameworks, marks, named_policies
from ....core.quantization.packed import network
from ....core.quantization.packed.network import PretrainedNetwork
from ....core.replicas.copies import average_copies
from ...config import packed_module
from ...config.packed_module import Description
from ...config.run import DataConfig
from ...features.definition import read_features
from ...text import Vocabulary
from . import module_transducer
from .module_transducer import METHODS, Apply, LoadedModule

_PROTOCOL = (
    "encode(features, paddings) -> (encoded, paddings), initial_state(batch) -> state, "
    "predict_step(tokens, state) -> (predicted, state) and join(encoded, predicted) -> logits"
)


def save(
    path: str | os.PathLike[str],
    model: Any,
    variables: Any,
    data: DataConfig,
    vocabulary: Vocabulary,
) -> None:
    """Writes a module's weights, packed if it is quantized, with its vocabulary and data options.

    Raises:
        TypeError: if the model is no module with the methods of a transducer.
        ValueError: if it cannot decode with these variables and this vocabulary.
    """
    _check_methods(model, "model")
    _check_variables(model, variables)
    num_features = read_features(data).size
    remedy = (
        "Pass the variables of one replica (see `gossamer.average`) and the corpus of the "
        f"training, whose `features` have the size {num_features}"
    )
    decoding = num_features, vocabulary, "`model` cannot decode", remedy
    if _is_quantized_but_uncalled(model):
        # As after restoring a finished run. Only a call shows how each weight is to be quantized.
        _find_used_weights(functools.partial(_call_copy, model), variables, *decoding)
    packed = _pack(model, variables)
    used = _find_used_weights(_make_apply(packed), packed.params, *decoding)
    description = Description(type(model).__name__, data, vocabulary, used)
    with whole_file.draft(path) as draft:
        packed.save(draft)
        written = packed_file.read_format(draft) or ""
        header, tensors = packed_file.read_tensors(draft, (written,), "recognizer", "save it again")
        header = packed_module.add_description(header, description)
        draft.write_bytes(packed_file.serialize(tensors, header))


def load(path: str | os.PathLike[str], module: Any, description: Description) -> LoadedModule:
    """Loads the weights of a file into a copy of a module, and returns their recognizer.

    Raises:
        TypeError: if `module` is no module with the methods of a transducer.
        ValueError: if the file is damaged, or its weights are not those of the module.
    """
    _check_methods(module, "module")
    packed = quantization.load_pretrained(path, module)
    problem = f"{os.fspath(path)}: `module` does not fit the file"
    remedy = f"Pass a {description.class_name} with the sizes that it was saved with"
    num_features = read_features(description.data).size
    apply, vocabulary = _make_apply(packed), description.vocabulary
    used = _find_used_weights(apply, packed.params, num_features, vocabulary, problem, remedy)
    # Linen ignores the weights of layers that a module lacks.
    if unused := sorted({*description.used_weights} - {*used}):
        raise ValueError(f"{problem}, since it does not use {unused[0]}. {remedy}.")
    return module_transducer.of_module(apply, packed.params, description.data, vocabulary)


def _check_methods(module: Any, argument: str) -> None:
    if isinstance(module, type):
        raise TypeError(f"`{argument}` must be an instance; pass `{module.__name__}(...)`.")
    is_module = frameworks.as_function(module) is not module
    missing = [name for name in METHODS if not callable(getattr(module, name, None))]
    if missing or not is_module:
        lacks = f"has no `{missing[0]}`" if is_module else "is no such module"
        raise TypeError(
            f"`{argument}` must be a Linen or NNX module with the methods {_PROTOCOL}, but "
            f"{type(module).__name__} {lacks}. Save other models with `gossamer.pack_model`."
        )


def _check_variables(model: Any, variables: Any) -> None:
    holds_weights = frameworks.find_linen(model) is None
    if holds_weights != (variables is None):
        raise ValueError(
            "`variables` must be those of a Linen module, or None for an NNX module, which holds "
            "its weights itself; put a trained `nnx.State` back with `nnx.update`."
        )


def _is_quantized_but_uncalled(model: Any) -> bool:
    mark = getattr(model, marks.MARK, None)
    plan = (
        mark.plan if isinstance(mark, marks.Mark) else mark
    )  # A Linen module has the plan itself.
    return plan is not None and not plan.has_decisions


def _call_copy(model: Any, variables: Any, *inputs: Any, method: str) -> Any:
    """Calls a method of a module; dropout and batch statistics of NNX change only a copy."""
    if variables is not None:
        return model.apply(variables, *inputs, method=method)
    return getattr(jax.tree.map(lambda x: x, model), method)(*inputs)


def _pack(model: Any, variables: Any) -> PretrainedNetwork:
    """Returns the float function of a module, with its weights as they are to be stored."""
    is_traced = getattr(model, marks.MARK, None) is not None
    if is_traced or named_policies.find_quantized(model) is not None:
        return quantization.pack_model(model, variables)
    function = frameworks.as_function(model)
    holds_weights = isinstance(function, frameworks.ModuleFunction)
    weights = average_copies(function.take_arrays() if holds_weights else variables)
    for name, array in named_leaves(weights):
        if not jnp.isfinite(array).all():
            raise ValueError(
                f"{name} is not finite, so training has probably diverged. Train again with a "
                "lower learning rate."
            )
    return network.describe(frameworks.for_inference(function), weights)


def _make_apply(packed: PretrainedNetwork) -> Apply:
    """Returns the function that calls a network's methods, with float or with packed weights."""
    function = packed.function

    def apply(params: Any, *inputs: Any, method: str) -> Any:
        if isinstance(function, frameworks.ModuleFunction):
            return getattr(function.bind(params), method)(*inputs)
        call = packed.apply if has_weights(params) else function
        return call(params, *inputs, method=method)

    return apply


def _find_used_weights(
    apply: Apply, params: Any, num_features: int, vocabulary: Vocabulary, problem: str, remedy: str
) -> tuple[str, ...]:
    """Traces one step of decoding, and returns the names of the weights on which it depends.

    If that fails, a `ValueError` states the `problem`, its cause and the `remedy`.
    """

    def decode(params: Any, features: jax.Array, paddings: jax.Array) -> Any:
        encoded, paddings = apply(params, features, paddings, method="encode")
        if encoded.ndim != 3 or paddings.shape != encoded.shape[:2]:
            raise ValueError(
                "`encode` must return [batch, frames, size] and the paddings [batch, frames], got "
                f"{encoded.shape} and {paddings.shape}"
            )
        start = apply(params, 2, method="initial_state")
        predicted, state = apply(params, jnp.zeros(2, jnp.int32), start, method="predict_step")
        before, after = ([x.shape for x in jax.tree.leaves(tree)] for tree in (start, state))
        if before != after or any(shape[:1] != (2,) for shape in before):
            raise ValueError(
                "the predictor's state must keep its shapes, whose first axis is the batch; for a "
                f"batch of 2, got {before} and then {after}"
            )
        logits = apply(params, encoded[0, :2], predicted, method="join")
        if logits.shape != (2, len(vocabulary)):
            raise ValueError(
                f"`join` must return the logits of {len(vocabulary)} labels, the blank included; "
                f"for a batch of 2, got {logits.shape}"
            )
        return logits, state

    # With floats in place of packed weights, the trace is that of the user's own code.
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), params, is_leaf=is_stored
    )
    inputs = module_transducer.describe_inputs(num_features)
    try:
        jaxpr = jax.make_jaxpr(decode)(shapes, *inputs).jaxpr
    except Exception as error:  # of the user's code or of Flax, which has no common class
        cause = " ".join(str(error).split()).rstrip(".")
        raise ValueError(f"{problem} ({cause:.300}). {remedy}.") from error
    _, are_used = partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    # The file has no boxes around arrays, as Linen's partitioned parameters have.
    names = [name.removesuffix("/value") for name, _ in named_leaves(shapes)]
    return tuple(name for name, is_used in zip(names, are_used, strict=False) if is_used)
