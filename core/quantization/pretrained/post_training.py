"""Post-training quantization of any function: no policy, no labels, no training.

    1. The jaxpr is searched for weight matrices and embedding tables, and cut into blocks.
    2. All batches pass one block after the other, and give the Gram matrix of each weight's inputs.
       The block's matrices are then smoothed, rotated and rounded to 4 bits by GPTQ.
    3. Gradients estimate the cost of each rounding; the most sensitive matrices get 8 bits.
    4. Batches that were held out measure the divergence from the float network.

Each step holds the float weights of one block at a time. For the formats of other runtimes,
`_format_pass` replaces steps 2 and 3.

References:
    E. Frantar et al., "GPTQ", 2022, arXiv:2210.17323.
    S. Ashkboos et al., "QuaRot", 2024, arXiv:2404.00456.
"""

import dataclasses
import math
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from rich.console import Console

from ...files import locks
from ...guards.texts import visible
from ...jax_tools.trees import count_bytes, named_leaves
from .._tracing.candidates import Batch, Candidate
from .._tracing.lora import list_factors
from .._tracing.stored import Stored, is_stored
from ..modules.frameworks import ModuleFunction, as_function, for_inference
from ..packed.network import PretrainedNetwork, make_report
from ..policy import Policy, matches_path, quantize_rows
from . import _budget, _divergence, _format_choice, _journal, _own_format, _passes, _rounding
from ._blocks import CutFunction
from ._candidates import find_candidates
from ._graph import Part


@locks.holding("checkpoints", _journal.lock_if_alone)
def quantize_pretrained(
    apply: Callable[..., Any],
    params: Any,
    batches: Iterable[Any],
    *,
    weight_bits: int = 4,
    activation_bits: int = 8,
    max_bytes: int | None = None,
    mixed: bool = True,
    keep: str | None = None,
    logits: bool = True,
    show_progress: bool = True,
    checkpoints: str | os.PathLike[str] | None = None,
    damping: float = _rounding.DAMPING,
    compare: bool = True,
    policy: Policy | None = None,
    lora: bool | None = None,
) -> PretrainedNetwork:
    """Applies post-training quantization to a model, using sample inputs for calibration.

    Args:
        apply: a JAX function ``(params, *inputs) -> outputs``, or a Flax or Equinox module. An NNX
            or Equinox module runs in inference mode.
        params: a pytree of arrays of any floating-point dtype. NumPy arrays may be memory-mapped,
            and are read one model block at a time. Pass None for an NNX or Equinox module, which
            stores its weights itself.
        batches: two or more representative input batches. Each is either the single input of
            `apply` or a tuple of all its inputs. About 16,000 tokens, frames or pixels in total are
            enough. Each distinct batch shape triggers a compilation. The last tenth of the batches
            is held out for evaluation.
        weight_bits: the bit width of weights, 4 or 8. With 4, the most sensitive matrices still use
            8 bits; see `mixed`.
        activation_bits: the bit width of activations. 8 uses one scale per token, frame or pixel; 2
            to 4 add a step size per group of 32 features; 32 leaves activations in float. Layers
            with 8-bit weights use at least 8-bit activations.
        max_bytes: the maximum file size. Spare space is used to store matrices at 8-bit precision.
        mixed: whether to use mixed precision. If False, all matrices use `weight_bits`, and their
            sensitivity is not measured.
        keep: a regular expression for the full paths of parameters that stay in float. Routers of
            experts stay in float anyway.
        logits: whether to compare the quantized and float models by the KL divergence of their
            logits (the output named "logits", or else the first output). If False, all outputs are
            compared by relative squared error.
        show_progress: whether to print progress and the final report to standard error.
        checkpoints: a directory in which each quantized block of the model is saved, so that
            repeating an interrupted call resumes it. Blocks of other weights, batches, options or
            model code are never reused. Delete the directory after saving the result.
        damping: the GPTQ damping factor. Larger values rely less on the input correlations measured
            on `batches`. Use 0.3 to 1 if the calibration data is scarce or differs from the inputs
            at inference time. With `policy`, the damping is at least 0.1.
        compare: whether to evaluate the quantized model against the float model. If False, no batch
            is held out, and the report has no divergence.
        policy: `q4_0()`, `int4()`, `mxfp4()` or `nvfp4()`, to calibrate the weights in the format
            of llama.cpp or vLLM instead of gossamer's own. Export the result with
            `quantized_weights`. Activations stay in float and all weights get 4 bits, so it cannot
            be combined with `weight_bits`, `activation_bits`, `max_bytes` or `keep`.
        lora: whether to merge each LoRA adapter into its base weight first, as in `quantize`. This
            applies only with `policy`; in gossamer's own format, adapters stay separate.

    Returns:
        A `PretrainedNetwork` with the packed `params`, and a `report` of its size and its
        divergence from the float model.

    Raises:
        ValueError: if weights or activations are not finite, the model cannot fit in `max_bytes`,
            or another process is using the `checkpoints` directory.

    Example:
        >>> import flax.linen as nn
        >>> model = nn.Sequential([nn.Dense(64), nn.relu, nn.Dense(32)])
        >>> batches = list(jax.random.normal(jax.random.key(0), (10, 32, 64)))  # your inputs
        >>> variables = model.init(jax.random.key(1), batches[0])  # your trained weights
        >>> small = gossamer.quantize_pretrained(model.apply, variables, batches)
        >>> jax.jit(small.apply)(small.params, batches[0]).shape
        (32, 32)
        >>> small.save("small.safetensors")
    """
    _check_bits(weight_bits, activation_bits)
    if not 0 < damping < math.inf:
        raise ValueError(f"`damping` must be positive, got {damping}.")
    is_default = (weight_bits, max_bytes, keep) == (4, None, None) and activation_bits in (8, 32)
    _check_policy(policy, lora, has_other_options=not is_default)
    _refuse_other_frameworks(apply, params)
    apply, buffers = for_inference(as_function(apply)), set()
    if params is None and isinstance(apply, ModuleFunction):
        params, buffers = apply.take_arrays(), apply.library.find_buffers(apply.module)
    calibration, held_out = split_batches(batches)
    if not compare:
        calibration, held_out = calibration + held_out, []
    params = check_params(params)
    leaves, tree = dict(named_leaves(params)), jax.tree.structure(params)

    def compared(params: Any, *inputs: Any) -> list[jax.Array]:
        return _divergence.compared(apply(params, *inputs), logits=logits)

    are_logits = _divergence.are_logits(
        jax.eval_shape(compared, params, *calibration[0]), logits=logits
    )
    if policy is None:
        found = find_candidates(apply, params, calibration[0])
        found = _leave_out_kept({n: x for n, x in found.items() if n not in buffers}, leaves, keep)
        widths = _own_format.Widths(
            weight_bits, activation_bits, mixed and weight_bits == 4, max_bytes
        )
        target = _own_format.OwnFormat(found, leaves, widths, logits=logits)
    else:
        target = _format_choice.choose(apply, params, calibration[0], policy, lora, buffers)
    candidates = target.candidates
    _check_finite(leaves, [*candidates, *list_factors(target.adapters)])

    cut = CutFunction(compared, params, calibration + held_out, candidates, target.adapters)
    console = Console(stderr=True, quiet=not show_progress)
    is_mixed = isinstance(target, _own_format.OwnFormat) and target.widths.is_mixed
    skipped = ["measuring sensitivity"] * (not is_mixed) + ["comparing"] * (not compare)
    with (
        _journal.open_folder(checkpoints, cut, calibration) as folder,
        _passes.Progress(cut, console, skipped) as progress,
    ):
        rounded = target.round_all(cut, calibration, damping, folder, progress)
        divergence = math.nan
        if compare:
            divergence = _passes.compare(cut, rounded, held_out, progress, logits=logits)
    if compare and not np.isfinite(divergence):
        raise ValueError(
            "the outputs are not finite on the `batches` that were held out to evaluate the "
            "quantized model (the last tenth). Check those batches for NaN or infinite values."
        )

    def finish(name: str, leaf: Any) -> Any:
        if name not in candidates:
            return cut.read(Part(name))
        stored = _join_layers(rounded, name, leaf, candidates[name])
        adapter = target.adapters.get(name)
        return dataclasses.replace(stored, adapter=adapter and adapter.as_merged(name))

    small = tree.unflatten(finish(name, leaf) for name, leaf in leaves.items())
    float_bytes = count_bytes(jax.eval_shape(lambda params: params, params))
    report = make_report(small, float_bytes, divergence, logits=are_logits)
    console.out(visible(report), highlight=False)
    return PretrainedNetwork(apply, small, report)


def _check_policy(policy: Policy | None, lora: bool | None, *, has_other_options: bool) -> None:
    if policy is None:
        if lora:
            raise ValueError(
                "`lora=True` requires a `policy`, such as `q4_0()`. For gossamer's own format, "
                "add the adapters to their base weights first."
            )
        return
    _format_choice.check_policy(policy)
    if has_other_options:
        raise ValueError(
            "`policy` cannot be combined with `weight_bits`, `activation_bits`, `max_bytes` or "
            "`keep`. Remove them; to leave weights in float, pass `keep` to the policy, as in "
            "`q4_0(keep=...)`."
        )


def _check_bits(weight_bits: int, activation_bits: int) -> None:
    if weight_bits not in (4, 8):
        raise ValueError(
            f"`weight_bits` must be 4 or 8, got {weight_bits}. For other bit widths, use "
            "quantization-aware training with `gossamer.quantize`."
        )
    quantize_rows(activation_bits)


def _refuse_other_frameworks(apply: Any, params: Any) -> None:
    """Names the way for a file, and for a module or the `state_dict` of PyTorch."""
    if isinstance(apply, str | os.PathLike):
        raise TypeError(
            f"`apply` must be a function, got the path {os.fspath(apply)!r}. Load an ONNX file "
            "with `apply, params = gossamer.from_onnx(path)`, or run "
            "`gossamer quantize PATH --samples ...`."
        )
    tensors = [*params.values()] if isinstance(params, Mapping) else []
    classes = [kind for x in (apply, *tensors) for kind in type(x).__mro__]
    if any(kind.__module__.partition(".")[0] == "torch" for kind in classes):
        raise TypeError(
            "`apply` and `params` must be a JAX model, got a PyTorch module or tensors. Export the "
            "module with `torch.onnx.export`, then load it with "
            "`apply, params = gossamer.from_onnx(path)`. For a Hugging Face Transformers model, "
            "run `gossamer quantize NAME --samples ...`."
        )


def split_batches(batches: Iterable[Any]) -> tuple[list[Batch], list[Batch]]:
    """The calibration batches and the held-out ones."""
    if isinstance(batches, Mapping | jax.Array | np.ndarray):
        raise TypeError(
            "`batches` must be a list of input batches for `apply`, got a single "
            f"{type(batches).__name__}. Split it into at least two batches."
        )
    tuples = [batch if type(batch) is tuple else (batch,) for batch in batches]
    if len(tuples) < 2:
        raise ValueError(
            "the number of `batches` must be at least 2, because one is held out for evaluation, "
            f"got {len(tuples)}."
        )
    held_out = max(1, len(tuples) // 10)
    return tuples[:-held_out], tuples[-held_out:]


def check_params(params: Any) -> Any:
    """The parameters with numbers as arrays; TypeError for quantized ones and other objects."""
    for name, leaf in named_leaves(params, is_stored):
        if is_stored(leaf):
            raise TypeError(
                f"`params` must be the original float parameters, but {name} is quantized already."
            )
        if not isinstance(leaf, jax.Array | np.ndarray | np.generic | int | float):
            raise TypeError(
                f"`params` must be a pytree of arrays, but {name} is a {type(leaf).__name__}. "
                "Separate the arrays from the other leaves, for example with `equinox.partition` "
                "or `nnx.split`."
            )
    return jax.tree.map(lambda x: x if isinstance(x, np.ndarray) else jnp.asarray(x), params)


def _leave_out_kept(
    candidates: dict[str, Candidate], leaves: Mapping[str, Any], keep: str | None
) -> dict[str, Candidate]:
    """The candidates that `keep` does not match; ValueError for none."""
    kept = [name for name in leaves if keep is not None and matches_path(keep, name)]
    if keep is not None and not kept:
        raise ValueError(
            f"`keep` must match a parameter's full path, got {keep!r}. Valid paths include "
            f"{', '.join([*leaves][:20])}."
        )
    chosen = {name: candidate for name, candidate in candidates.items() if name not in kept}
    if not chosen:
        raise ValueError(
            "found no weights to quantize: `apply` uses no parameter of 1,024 elements or more "
            "directly in a matmul, convolution or embedding lookup, apart from masks, sinusoidal "
            "tables and parameters that match `keep`. Among all parameters, the largest are "
            f"{_budget.name_largest(leaves)}."
        )
    return chosen


def _check_finite(leaves: Mapping[str, Any], names: Iterable[str]) -> None:
    for name in names:
        if not _passes.is_finite(leaves[name]):
            raise ValueError(
                f"`params` must be finite, but {name} is not: it contains NaN or infinite values. "
                "Reload the parameters."
            )


def _join_layers(rounded: dict[Part, Stored], name: str, leaf: Any, whole: Candidate) -> Stored:
    """Takes a parameter out of `rounded`; a stack is put together from its layers."""
    if Part(name) in rounded:
        return rounded.pop(Part(name))
    layers = [rounded.pop(Part(name, layer)) for layer in range(len(leaf))]
    stack = jax.tree.map(lambda *arrays: jnp.concatenate(arrays), *layers)
    packed: Any = stack.codes.codes
    packed = dataclasses.replace(packed, shape=(len(leaf), *packed.shape[1:]))
    codes = stack.codes.replace(packed)
    return dataclasses.replace(stack, codes=codes, shape=leaf.shape, layout=whole.layout)
