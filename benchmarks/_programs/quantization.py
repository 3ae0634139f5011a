"""Rounding a perceptron, distilling it, and running its codes."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ...core import quantization
from ...core.quantization import CHANNEL, gptq
from ...core.quantization._tracing.stored import BY_ROW
from ...core.quantization.pretrained import _divergence, _rounding, distillation
from ...core.quantization.pretrained._candidates import find_candidates
from .program import Budget, Program, step

SIZE = 256


def round_all(apply: Callable[..., Any], params: dict[str, Any], *inputs: Any) -> dict[str, Any]:
    """Parameters as `quantize_pretrained` stores them, rounded without calibration."""
    candidates, rounded = find_candidates(apply, params, inputs), {}
    for name in (name for name in candidates if "positions" not in name):
        stored = _rounding.round_weight(params[name], None, None, candidates[name].layout, 4)
        rounded[name] = dataclasses.replace(stored, activation=BY_ROW)
    return params | rounded


def _apply(params: dict[str, Any], x: jax.Array) -> jax.Array:
    return jax.nn.relu(x @ params["first"]) @ params["second"]


def _draw(key: jax.Array) -> tuple[dict[str, Any], jax.Array]:
    first, second, x = jax.random.normal(key, (3, SIZE, SIZE))
    return {"first": first / SIZE**0.5, "second": second / SIZE**0.5}, x


def _policy(n: int) -> Program:
    policy = quantization.Policy(
        weights=((".*", quantization.sawb_plus(4, CHANNEL)),),
        activations=((".*", quantization.pact_plus(4)),),
    )
    network = quantization.quantize(_apply, policy)
    params, x = _draw(jax.random.key(0))
    clips = network.init(params, x)
    codes = network.deploy(params, clips, x)
    return Program(network.apply, lambda key: (codes, clips, _draw(key)[1]), is_precise=True)


def _pretrained(n: int) -> Program:
    def arguments(key: jax.Array) -> tuple[Any, ...]:
        params, x = _draw(key)
        return round_all(_apply, params, x), x

    return Program(quantization.deployed(_apply), arguments, is_precise=True)


def _few_rows(rows: int, inputs: int, outputs: int, n: int) -> Program:
    """One product with a matrix of 4 bits, which must not be written unpacked."""

    def apply(params: dict[str, Any], x: jax.Array) -> jax.Array:
        return x @ params["weight"]

    def arguments(key: jax.Array) -> tuple[Any, ...]:
        weight_key, x_key = jax.random.split(key)
        weight = jax.random.normal(weight_key, (inputs, outputs))
        x = jax.random.normal(x_key, (rows, inputs))
        return round_all(apply, {"weight": weight}, x), x

    packed_bytes = inputs * outputs // 2
    budget = Budget(kernels=3, temporary_bytes=packed_bytes // 4)
    return Program(quantization.deployed(apply), arguments, is_precise=True, budget=budget)


def _round(n: int) -> Program:
    def function(params: dict[str, Any], x: jax.Array) -> Any:
        layout = find_candidates(_apply, params, (x,))["first"].layout
        grams = jnp.matmul(x.T, x, precision="highest")[None]
        packed = _rounding.round_weight(params["first"], grams, None, layout, 4)
        return packed, gptq.round_matrix(quantization.max_abs(4, CHANNEL), params["first"], x)

    return Program(function, _draw, is_precise=True)


def _distill(n: int) -> Program:
    def loss(changes: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, Any]:
        codes, x, exact = batch
        changed = distillation._apply_changes(codes, changes)
        quantized_logits = quantization.deployed(_apply)(changed, x)
        return _divergence.divergence([exact], [quantized_logits], logits=True), {}

    def start(key: jax.Array) -> tuple[Any, ...]:
        params, x = _draw(key)
        codes = round_all(_apply, params, x)
        return distillation._no_changes(codes), (codes, x, _apply(params, x))

    return step(loss, start, n)


PROGRAMS = {
    "codes_of_policy": _policy,
    "codes_of_pretrained": _pretrained,
    "codes_by_1_row": functools.partial(_few_rows, 1, 2048, 2048),
    "codes_by_32_rows": functools.partial(_few_rows, 32, 500, 2000),  # inputs must be padded
    "gptq": _round,
    "distill": _distill,
}
