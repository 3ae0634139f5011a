"""What `quantize`, `round_weights`, `pack_model` and `load_pretrained` must give for any model.

NumPy checks the exported weights against the float weights. Plain JAX then runs the unchanged model
on the exported weights, and that is the oracle for the outputs and gradients of all other forms.
"""

import contextlib
import dataclasses
import itertools
import logging
import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ..formats.q4_0_cases import by_gguf
from . import layers, models, weights
from .frameworks import FRAMEWORKS, as_function

# Errors are relative, in the Euclidean norm. That of one output's weights, by their bits: about
# three times the mean error of uniform levels on normal values, 0.35 for 2 bits and half for each
# further bit, but below the error of 1 or more of a quiet output that shares its scale.
WEIGHT_ERROR = {2: 0.8, 3: 0.55, 4: 0.35, 8: 0.05}
# That of the results, by the bits of the activations: of float32 sums, or of the quantized inputs
# of each of the up to eight matmuls in a row.
OUTPUT_ERROR = {32: 3e-4, 8: 0.08, 4: 0.7}
GRADIENT_ERROR = {32: 1e-3, 8: 0.3, 4: 1.2}  # A ReLU's gradient jumps if its input changes sign.
# Between two forms of one quantized model, where the last bit may move an activation by one level.
PACKING_ERROR = {32: 3e-4, 8: 0.02, 4: 0.25}
CLIPPING_ERROR = 0.1  # The thousandth of the inputs that is clipped may hold much of their norm.
BFLOAT16_ERROR = 0.1  # of 8 bits, through the same matmuls; gradients get three times as much
MIN_ELEMENTS = 1024  # smaller parameters stay in float


class RefusedError(Exception):
    """`quantize` has refused a model for a reason that the guides give."""


def check(seed, folder):
    """Holds the model of a seed to all laws, or raises `RefusedError`."""
    draw = weights.Draw(np.random.default_rng(seed), choices=[])
    scheme = models.POLICIES[draw.choice("policy", models.POLICIES)]
    framework, model = draw.choice("framework", FRAMEWORKS), models.draw_model(draw, scheme)
    last_law = draw.choice("last_law", [None, None, None, *LAST_LAWS])
    other_law = draw.choice("other_law", [None, None, None, *OTHER_LAWS])

    cotangent = draw.generator.normal(size=model.x.shape).astype(np.float32)
    oracle = with_gradients(model, model.ids, cotangent)
    has_adapter = any(weight.adapter for weight in model.weights)
    options = {"lora": draw.choice("lora", [None, True])} if has_adapter else {}
    merges = options.get("lora") or not (scheme.rotates or scheme.has_own_rules)
    for weight in model.weights:
        is_merged = merges or (weight.is_summed and scheme.activation_bits == 32)
        weight.must_be_merged &= is_merged
        weight.may_keep_adapter = not is_merged
        weight.may_stay_float |= weight.is_summed and not is_merged
    print(f"seed {seed}:", *draw.choices)  # shown for a failure
    with collect_messages() as messages:
        with expect_refusals(model, scheme):
            quantized = framework(model, scheme, **options)
            trained = with_gradients(quantized.apply, model.ids, cotangent)
            y, gradients = jax.device_get(trained(model.params, model.x))
            exported = gossamer.round_weights(*quantized.for_export)
        exported = jax.device_get(quantized.read_params(exported))
        gossamer.pack_model(*quantized.for_export).save(folder / "model.safetensors")
        loaded = gossamer.load_pretrained(folder / "model.safetensors", quantized.unquantized)

        for layer in model.layers:
            copies = zip(layer.unstack(model.params), layer.unstack(exported), strict=True)
            for (before, after), weight in itertools.product(copies, layer.weights):
                check_weight(weight, scheme, before, after, " ".join(messages))
        expected = jax.device_get(oracle(unmerge(model, exported), model.x))
        check_training(model, scheme, (y, gradients), expected)
        if not scheme.clips_inputs:
            check_independence(model, trained, y)
        tolerance = widen(model, PACKING_ERROR[scheme.activation_bits])
        served = np.asarray(loaded(model.x, model.ids))
        if merges and any(weight.has_dropout for weight in model.weights):
            y = served  # A merged adapter has no dropout; the other call compares it without.
        assert_close(served, y, tolerance, "the loaded model's outputs")
        if has_adapter or other_law is check_other_call:
            check_other_call(model, scheme, quantized, loaded)
        elif other_law is not None:
            other_law(model, scheme)
        if all(weight.is_split_by_inputs for weight in model.weights):
            check_training_in_shards(model, scheme)
        found = None if last_law is None else last_law(model, scheme, loaded)
        if found is not None:
            assert_close(found, y, tolerance, f"the outputs of {last_law.__name__}")


def check_weight(weight, scheme, before, after, messages):
    """A weight is near its float values, output by output; or else a message has named it."""
    name = weight.names[0]
    in_float = [x for x in weight.names if np.array_equal(before[x], after[x])]
    if in_float and not may_stay_float(weight, scheme, before):
        assert any(x in messages for x in in_float), f"{name} silently stays in float"
        assert may_be_hidden(weight), f"{name} stays in float"
    if weight.router:
        assert np.array_equal(before[weight.router], after[weight.router]), "a router is quantized"
    if weight.has_structural_zeros:
        assert not after[name][before[name] == 0].any(), f"the zeros of {name} are lost"
    if re.search(f"like embedding tables: [^.]*{name}", messages):
        assert may_be_hidden(weight), f"{name} is no table"
        return
    if np.any(weight.find_update(after)) and not in_float:
        assert not weight.must_be_merged, f"the adapter of {name} is not merged"
        is_named = re.search(f"not merge the adapter of .*{name}", messages)
        assert is_named or weight.may_keep_adapter, "silently unmerged"
        return

    exact, rounded = (weight.units * weight.as_matrix(params) for params in (before, after))
    # In a rule of one's own, a table's channels are its rows, however it is looked up.
    inputs = 1 if weight.is_column_table and scheme.has_own_rules else 0
    errors = np.linalg.norm(rounded - exact, axis=inputs) / np.linalg.norm(exact, axis=inputs)
    assert errors.max() < WEIGHT_ERROR[scheme.weight_bits], f"an output of {name} is lost"
    has_plain_groups = weight.storage is weights.plain and len(weight.inputs) == 1
    is_comparable = has_plain_groups and len(exact) % 32 == 0 and not weight.adapter
    if scheme is models.POLICIES["q4_0"] and is_comparable and not in_float:
        np.testing.assert_array_equal(rounded, by_gguf(exact), f"{name} is not llama.cpp's")


def may_be_hidden(weight):
    """Tells whether a barrier or a concatenation lies between a weight and its matmul."""
    return weight.detour == "barrier" or len(weight.names) > 1


def may_stay_float(weight, scheme, params):
    """Tells whether the guides allow that, without a message."""
    is_small = any(params[name].size < MIN_ELEMENTS for name in weight.names)
    num_inputs = len(weight.as_matrix(params)) // len(weight.names)
    has_partial_group = num_inputs % scheme.group_size > 0
    is_skipped = weight.is_convolved and not scheme.convolves
    return weight.may_stay_float or is_small or has_partial_group or is_skipped


def unmerge(model, exported):
    """Returns parameters with the exported sums W + A B, and the original A and B for gradients."""
    params = {name: np.array(array) for name, array in exported.items()}
    for layer in model.layers:
        for before, after in zip(layer.unstack(model.params), layer.unstack(params), strict=True):
            for weight in layer.weights:
                if weight.adapter and not np.any(weight.find_update(after)):
                    after[weight.names[0]] -= weight.find_update(before)
                    for name in weight.adapter[:2]:
                        after[name][...] = before[name]
    return params


def check_training(model, scheme, found, expected):
    """Outputs and gradients are those of the float model on the exported weights."""
    (y, (of_params, of_x)), (expected_y, (expected_of_params, expected_of_x)) = found, expected
    bits = scheme.activation_bits
    of_clips = CLIPPING_ERROR * scheme.clips_inputs
    assert_close(y, expected_y, widen(model, OUTPUT_ERROR[bits] + of_clips), "the outputs")
    tolerance = widen(model, GRADIENT_ERROR[bits] + 3 * of_clips, factor=3)
    assert_close(of_x, expected_of_x, tolerance, "the inputs' gradient")
    for name, gradient in of_params.items():
        if not (scheme.clips_weights and "weight" in name):
            assert_close(gradient, expected_of_params[name], tolerance, f"the gradient of {name}")


def check_independence(model, trained, y):
    """A loud example changes no other example's outputs."""
    louder = model.x.copy()
    louder[-1] *= 30
    others = np.asarray(trained(model.params, louder)[0])[:-1]
    np.testing.assert_array_equal(others, y[:-1], "the examples share a scale")


def check_other_call(model, scheme, quantized, loaded):
    """A call that was not traced before packing gives the trained outputs, or is refused."""
    x, ids = (np.concatenate([array, array[:, :1]], 1)[::-1] for array in (model.x, model.ids))
    ids = ids.astype(layers.OTHER_CALL)
    try:
        found = loaded(x, ids)
    except ValueError as error:
        merged = (x for x in model.weights if x.adapter and not x.may_keep_adapter)
        if any(not weight.has_dropout for weight in merged) and "this call leaves it out" in str(
            error
        ):
            return
        raise
    expected = np.asarray(jax.jit(quantized.apply)(model.params, x, ids))
    tolerance = widen(model, PACKING_ERROR[scheme.activation_bits])
    assert_close(found, expected, tolerance, "the loaded model's outputs in another call")


def check_training_in_shards(model, scheme):
    """The packed model is the one that was trained in shards, despite an earlier whole call."""
    arounds = {layer.around for layer in model.layers}
    if not scheme.rotates or not arounds <= {"nothing", "jit", "checkpoint", "twice"}:
        return
    quantized = as_function(model, scheme)
    jax.eval_shape(quantized.apply, model.params, model.x, model.ids)
    mesh, specs = gossamer.make_mesh((2,), ("model",)), (jax.P("model"), jax.P(), jax.P())
    sharded = jax.shard_map(quantized.apply, mesh=mesh, in_specs=specs, out_specs=jax.P())
    y, _ = with_gradients(sharded, model.ids, model.x)(model.params, model.x)
    found = gossamer.pack_model(*quantized.for_export)(model.x, model.ids)
    tolerance = widen(model, PACKING_ERROR[scheme.activation_bits])
    assert_close(found, np.asarray(y), tolerance, "the outputs after training in shards")


def check_start_from_zeros(model, scheme):
    """No learned range starts empty, even if the first batch gives a layer only zeros."""
    learned = models.POLICIES["learned"]
    silent = dataclasses.replace(model, x=np.zeros_like(model.x))
    with expect_refusals(model, learned):
        _, _, clips = as_function(silent, learned).for_export
    for site, clip in clips.items():
        if "clip_low" in clip:
            assert (clip["clip_low"] < clip["clip_high"]).all(), f"the range of {site} is empty"


def check_dropped_statistics(model, scheme):
    """Statistics that training has computed but not kept are refused."""
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)

    class Normalized(nnx.Module):
        def __init__(self):
            for name, array in model.params.items():
                setattr(self, name, nnx.Param(jnp.asarray(array)))
            self.norm = nnx.BatchNorm(model.x.shape[-1], rngs=nnx.Rngs(0))

        def __call__(self, x, ids):
            return self.norm(
                model({name: getattr(self, name)[...] for name in model.params}, x, ids)
            )

    with expect_refusals(model, models.POLICIES["w4a8"]):
        module = gossamer.quantize(Normalized())
        graph, state = nnx.split(module)
        jax.eval_shape(lambda state: nnx.merge(graph, state)(model.x, model.ids), state)
        with pytest.raises(ValueError, match=r"statistics|nothing is quantized"):
            gossamer.pack_model(module)


OTHER_LAWS = [check_other_call, check_start_from_zeros, check_dropped_statistics]


def run_mapped(model, scheme, loaded):
    mapped = jax.jit(jax.vmap(loaded.apply, (None, 0, None)))
    return mapped(loaded.params, np.stack([-model.x, model.x]), model.ids)[1]


def run_trainable(model, scheme, loaded):
    return jax.jit(loaded.apply)(gossamer.trainable(loaded.params), model.x, model.ids)


def run_straight_through(model, scheme, loaded):
    """The optimizer rounds the weights as `quantize` does. It has no adapters or activations."""
    if scheme.activation_bits < 32 or any(weight.adapter for weight in model.weights):
        return None
    inputs = model.x, model.ids
    optimizer = gossamer.straight_through(optax.sgd(1.0), model, *inputs, policy=scheme.policy)

    @jax.jit
    def step_and_run(params):
        zeros = jax.tree.map(jnp.zeros_like, params)
        updates, _ = optimizer.update(zeros, optimizer.init(params), params)
        return model(optax.apply_updates(params, updates), *inputs)

    return step_and_run(model.params)


LAST_LAWS = [run_mapped, run_trainable, run_straight_through]  # one at most, to save compile time


def with_gradients(function, ids, cotangent):
    @jax.jit
    def run(params, x):
        y, pull_back = jax.vjp(lambda params, x: function(params, x, ids), params, x)
        return y, pull_back(cotangent)

    return run


def widen(model, tolerance, factor=1):
    return tolerance + factor * BFLOAT16_ERROR * (model.dtype == jnp.bfloat16)


def assert_close(found, expected, tolerance, what):
    assert found.shape == expected.shape, what
    error, norm = np.linalg.norm(np.asarray(found) - expected), np.linalg.norm(expected)
    assert error <= tolerance * norm, f"wrong by {error:.3g} of {norm:.3g}: {what}"


@contextlib.contextmanager
def collect_messages():
    """Yields a list that gets gossamer's warnings and log messages."""
    messages, logger = [], logging.getLogger("gossamer")

    def note(record):
        messages.append(record.getMessage())
        return False

    logger.addFilter(note)
    try:
        with warnings.catch_warnings(action="always", category=gossamer.GossamerUserWarning):
            warnings.showwarning = lambda message, *_: messages.append(str(message))
            yield messages
    finally:
        logger.removeFilter(note)


@contextlib.contextmanager
def expect_refusals(model, scheme):
    """Turns an error into `RefusedError` if the model gives cause for it."""
    in_float = [
        may_stay_float(weight, scheme, layer.unstack(model.params)[0]) or may_be_hidden(weight)
        for layer in model.layers
        for weight in layer.weights
    ]
    has_adapter = any(weight.adapter for weight in model.weights)
    has_groups = any(weight.is_convolved and weight.may_stay_float for weight in model.weights)
    causes = {
        "found no weights to quantize|nothing is quantized": all(in_float),
        "uses in no matmul": scheme.has_own_rules and any(in_float),
        "kernel of a grouped convolution": scheme.has_own_rules and has_groups,
        "added to the weight before the matmul|it has dropout": has_adapter
        and scheme.activation_bits < 32,
    }
    try:
        yield
    except ValueError as error:
        for pattern, is_given in causes.items():
            if is_given and re.search(pattern, str(error)):
                raise RefusedError(pattern) from error
        raise
