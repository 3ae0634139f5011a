"""Functions in blocks, against the same functions whole."""

import subprocess
import sys

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.quantization import quantize_pretrained
from gossamer.core.quantization.pretrained import _grams, _passes
from gossamer.core.quantization.pretrained._blocks import CutFunction
from gossamer.core.quantization.pretrained._candidates import find_candidates
from gossamer.core.quantization.pretrained._graph import Part

from ....arrays import draw

LAYERS, SIZE = 3, 32
SHAPES = dict.fromkeys("qkvo", (SIZE, SIZE)) | {"up": (SIZE, 48), "down": (48, SIZE)}
STACKED = {name: draw(LAYERS, *SHAPES[name], seed=seed) / 8 for seed, name in enumerate(SHAPES)}
STACKED["gain"] = np.random.default_rng(6).uniform(0.5, 1.5, (LAYERS, 1, SIZE)).astype("f4")
LISTED = [{name: x[layer] for name, x in STACKED.items()} for layer in range(LAYERS)]
BATCHES = [(draw(rows, SIZE, seed=seed),) for seed, rows in enumerate((40, 40, 24, 40), start=7)]


def transformer_layer(x, weights):
    normed = jnp.tanh(x * weights["gain"])
    query, key, value = (normed.reshape(-1, SIZE) @ weights[name] for name in "qkv")
    x += jax.nn.softmax(query @ key.T, where=jnp.tri(len(x), dtype=bool)) @ value @ weights["o"]
    return x + jax.nn.gelu(x @ weights["up"]) @ weights["down"]


def listed(params, x):
    for weights in params:
        x = jax.checkpoint(transformer_layer)(x, weights)
    return [x]


def scanned(params, x):
    params = jax.tree.map(lambda weight: weight.astype(jnp.float16).astype(x.dtype), params)
    return [jax.lax.scan(lambda x, weights: (transformer_layer(x, weights), None), x, params)[0]]


@jax.jit
def indexed(params, x):
    layers = [{name: stack[layer] for name, stack in params.items()} for layer in range(LAYERS)]
    return listed(layers, x)


def cut_up(function, params, batches=BATCHES):
    return CutFunction(function, params, batches, find_candidates(function, params, batches[0]))


def run_blocks(cut, batch):
    stream = cut.start(batch)
    for block in stream.blocks:
        outputs = cut.run(call, block, [*map(cut.read, block.parts)], stream.inputs(block))
        stream.advance(block, outputs)
    return outputs


def call(block, weights, inputs):
    return block(weights, inputs)


@pytest.mark.release
@pytest.mark.parametrize(
    ("function", "params"), [(listed, LISTED), (scanned, STACKED), (indexed, STACKED)]
)
def test_layers_are_cut_at_the_residual_stream_and_compiled_once(function, params):
    cut = cut_up(function, params)
    for batch in BATCHES[1:3]:
        expected = jax.jit(function)(params, *batch)
        np.testing.assert_allclose(run_blocks(cut, batch), expected, atol=1e-5)
    kinds = [sorted(part.name.split("/")[-1] for part in parts) for parts in cut.block_parts]
    assert kinds == [["gain", "k", "o", "q", "v"], ["down", "up"]] * LAYERS
    assert all(len(block.inputs) == 1 for block in cut.start(BATCHES[0]).blocks)
    assert len(cut._by_program) == 2 * 2  # kinds of blocks, and shapes


@pytest.mark.slow
def test_layers_that_differ_only_in_a_table_do_not_share_a_program():
    tables = [draw(40, SIZE, seed=layer) for layer in range(LAYERS)]

    def with_positions(params, x):
        for weights, table in zip(params, tables, strict=True):
            x += jnp.tanh(x @ weights["q"] + table) @ weights["o"]
        return [x]

    cut = cut_up(with_positions, LISTED, BATCHES[:1])
    expected = with_positions(LISTED, *BATCHES[0])
    np.testing.assert_allclose(run_blocks(cut, BATCHES[0]), expected, atol=1e-5)


@pytest.mark.slow
def test_what_is_computed_early_and_used_late_does_not_pile_up():
    def decode(params, x):
        memories = [x @ weights["k"] for weights in params]
        for weights, memory in zip(params, memories, strict=True):
            x = jnp.tanh(x @ weights["q"] + memory)
        return [x]

    cut = cut_up(decode, LISTED * 3)
    assert max(len(block.crossing) for block in cut.start(BATCHES[0]).blocks) <= 2
    np.testing.assert_allclose(
        run_blocks(cut, BATCHES[0]), decode(LISTED * 3, *BATCHES[0]), atol=1e-5
    )


@pytest.mark.slow
def test_a_function_with_effects_stays_whole():
    def count(params, x):
        total = jax.new_ref(jnp.zeros_like(x))
        for weights in params:
            total[...] += x @ weights["q"]
        return [total[...]]

    cut = cut_up(count, LISTED)
    assert len(cut.block_parts) == 1
    np.testing.assert_allclose(run_blocks(cut, BATCHES[0]), count(LISTED, *BATCHES[0]), atol=1e-5)


@pytest.mark.release
def test_gram_matrices_are_those_of_the_inputs_and_shared_by_equal_ones(monkeypatch):
    monkeypatch.setattr(_grams, "_PANEL", 20)
    for batches in (BATCHES[:2], BATCHES):
        cut = cut_up(scanned, STACKED, batches)
        weights = {part: cut.read(part) for part in cut.block_parts[0]}
        grams = _grams.pass_block(cut, 0, [*map(cut.start, batches)], weights, cut.candidates)
        gain = STACKED["gain"][0].astype(np.float16)
        rows = np.tanh(np.concatenate([x for (x,) in batches]) * gain)
        np.testing.assert_allclose(grams[Part("v", 0)][0], rows.T @ rows, atol=1e-4)
        assert not np.allclose(grams[Part("o", 0)], grams[Part("v", 0)])
        if len(batches) == 2:  # of one shape
            assert grams[Part("q", 0)] is grams[Part("k", 0)] is grams[Part("v", 0)]


@pytest.mark.slow
@pytest.mark.usefixtures("optimized_code")
def test_panels_of_a_wide_gram_matrix_are_joined():
    x = draw(8, 2048)
    gram = x.T @ x
    panels = [gram[None, end - 512 : end, :end] for end in range(512, 2049, 512)]
    np.testing.assert_allclose(_grams.join_panels(panels)[0], gram, atol=1e-5)


@pytest.mark.release
def test_an_interrupted_call_goes_on_with_the_same_result(tmp_path, monkeypatch):
    def quantize(params, **options):
        rounded.clear()
        options |= {"weight_bits": 8, "logits": False, "show_progress": False}
        return quantize_pretrained(scanned, params, BATCHES[:2], **options)

    def watch(rounder, part, *others):
        if len(rounded) == most:
            raise KeyboardInterrupt
        rounded.append(part)
        return round_part(rounder, part, *others)

    round_part, rounded, most = _passes.Rounder.round, [], 11
    monkeypatch.setattr(_passes.Rounder, "round", watch)
    with pytest.raises(KeyboardInterrupt):
        quantize(STACKED, checkpoints=tmp_path)
    most = None
    resumed = quantize(STACKED, checkpoints=tmp_path)
    assert len(rounded) == 6 * LAYERS - 10  # three blocks were finished
    chex.assert_trees_all_equal(resumed.params, quantize(STACKED).params)

    changed = STACKED | {"up": STACKED["up"] * np.float32([1, 1, 2])[:, None, None]}
    quantize(changed, checkpoints=tmp_path)
    assert sorted(rounded) == [Part("down", 2), Part("up", 2)]


MEASURE = """
import sys, gossamer, jax, numpy as np

layers, path = int(sys.argv[1]), sys.argv[2]
random = np.random.default_rng(0)
with open(path, "wb") as file:
    for _ in range(layers):
        file.write((random.standard_normal((512, 512), "f4") / 32).tobytes() * 2)
params = list(np.memmap(path, "f4", "r", shape=(layers, 2, 512, 512)).swapaxes(0, 1))

def apply(params, x):
    return jax.lax.scan(lambda x, w: (x + jax.nn.relu(x @ w[0]) @ w[1] / 8, None), x, params)[0]

batches = list(random.standard_normal((3, 512, 512), "f4"))
small = gossamer.quantize_pretrained(apply, params, batches, logits=False, show_progress=False)
(peak,) = (line.split()[1] for line in open("/proc/self/status") if line.startswith("VmHWM"))
print(1024 * int(peak), small.report.bytes, small.report.float_bytes)
"""


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak of memory from /proc")
def test_ten_times_the_layers_take_no_memory_but_for_the_result(tmp_path):
    def measure(layers):
        # Programs that come from a cache would spare the second call the compiler's memory.
        # The suite's 16 threads, for its simulated devices, would each keep freed memory.
        unset = "-u", "JAX_COMPILATION_CACHE_DIR", "-u", "PJRT_NPROC"
        command = ["env", *unset, sys.executable, "-c", MEASURE]
        printed = subprocess.check_output([*command, str(layers), tmp_path / "weights"])
        return np.array(printed.split(), int)

    peak, result, weights = measure(40) - measure(4)
    assert weights > 75e6
    # The layers of the result exist twice while they are stacked; the allocator adds a little.
    # Holding all weights, or the activations before all blocks, would add 75 MB each.
    assert peak < 2 * result + 0.4 * weights
