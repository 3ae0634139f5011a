"""Layers, each of which draws its weights and its spelling at random.

To add one, write a function like `gated` and list it in `LAYERS`. It takes a `Draw`, and returns a
function of the parameters, the activations x [batch, time, width] and the token ids [batch, time].
The result has the shape of x, and no example may depend on another. A layer may do something else
if `is_other_call`, as with a flag of its own.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

VOCABULARY = 128  # the fewest embeddings that are quantized
NUM_EXPERTS = 3
NUM_ROUTED = 24  # experts, whose router is then large enough to be quantized
OTHER_CALL = np.int16  # the dtype of the ids in a call that training has not traced


def is_other_call(ids):
    return ids.dtype == OTHER_CALL


def draw_einsum(draw, formula, **sizes):
    """Returns an einsum of activations and a new weight, in a random order of axes and operands."""
    of_x, of_weight, of_y = formula.replace("->", ",").split(",")
    of_weight = "".join(draw.generator.permutation(list(of_weight)))
    inputs = [axis for axis, letter in enumerate(of_weight) if letter not in of_y]
    weight = draw.weight([sizes[letter] for letter in of_weight], inputs)
    swapped = f"{of_weight},{of_x}->{of_y}"
    formula = draw.choice("einsum", [*2 * [f"{of_x},{of_weight}->{of_y}"], swapped])
    if formula == swapped:
        return lambda params, x: jnp.einsum(formula, weight(params), x)
    return lambda params, x: jnp.einsum(formula, x, weight(params))


def draw_epilogue(draw):
    """Returns up to three operations after a matmul, which a packed model may fuse into it."""
    vector = draw.vector(draw.width)
    operations = {
        "bias": lambda params, y, x: y + vector(params),
        "gain": lambda params, y, x: vector(params) * y,
        "factor": lambda params, y, x: -0.7 * y,
        "residual": lambda params, y, x: x + y,
        "difference": lambda params, y, x: x - y,
        "relu": lambda params, y, x: jax.nn.relu(y),
        "gelu": lambda params, y, x: jax.nn.gelu(y, approximate=False),
        "tanh_gelu": lambda params, y, x: jax.nn.gelu(y),
        "silu": lambda params, y, x: jax.nn.silu(y),
        "norm": lambda params, y, x: jax.nn.standardize(y, epsilon=1e-2) * vector(params),
    }
    names = [draw.choice("then", operations) for _ in range(draw.generator.integers(4))]

    def epilogue(params, y, x):
        for name in names:
            y = operations[name](params, y, x)
        return y

    return epilogue


def gated(draw):
    gate, value = (draw.weight((draw.width, draw.width), inputs=[0]) for _ in range(2))
    return lambda params, x, ids: jax.nn.silu(x @ gate(params)) * (x @ value(params))


def dense(draw):
    product = draw_einsum(draw, "btd,de->bte", d=draw.width, e=draw.width)
    epilogue = draw_epilogue(draw)
    return lambda params, x, ids: epilogue(params, product(params, x), x)


def heads(draw):
    sizes = {"d": draw.width, "n": 4, "k": draw.choice("head_size", [32, 16, 24])}
    if draw.choice("side", ["up", "down"]) == "up":
        up = draw_einsum(draw, "btd,dnk->btnk", **sizes)
        return lambda params, x, ids: resize(jnp.tanh(up(params, x)), x.shape)
    down = draw_einsum(draw, "btnk,nkd->btd", **sizes)
    return lambda params, x, ids: down(params, resize(x, (*ids.shape, 4, sizes["k"])))


def block_diagonal(draw):
    product = draw_einsum(draw, "btgi,gio->btgo", g=2, i=draw.width, o=draw.width // 2)
    return lambda params, x, ids: product(params, jnp.stack([x, jnp.sin(x)], 2)).reshape(x.shape)


def reused(draw):
    again = draw.choice("again", ["same", "transposed", "norm", "forces"])
    from_both_sides = again in ("transposed", "forces")
    weight = draw.weight((draw.width, draw.width), [0], may_stay_float=from_both_sides)

    def layer(params, x, ids):
        kernel = weight(params)
        if again == "forces":
            return jax.grad(lambda x: jnp.tanh(x @ kernel).sum())(x)
        if again == "norm":
            return x @ kernel * jnp.linalg.norm(kernel, axis=0)[None, None]
        return jnp.tanh(x @ kernel) @ (kernel if again == "same" else kernel.T)

    return layer


def attention(draw):
    """On a CPU, `quantize` replaces attention by a native kernel if it recognizes the spelling."""
    project = draw_einsum(draw, "btd,dnk->btnk", d=draw.width, n=4, k=32)
    spelling = draw.choice("spelling", ["library", "einsum", "matmul"])
    masking = draw.choice("mask", ["none", "causal", "padding"])
    cap = draw.choice("cap", [None, None, 5.0])

    def layer(params, x, ids):
        queries, keys, values = jnp.split(project(params, x), [2, 3], axis=2)
        distances = jnp.subtract.outer(*2 * [jnp.arange(ids.shape[1])])[None, None]
        is_visible = {
            "none": None,
            "causal": distances >= 0,
            "padding": (ids % 3 > 0)[:, None, None] | (distances == 0),
        }[masking]
        if spelling == "library":
            y = jax.nn.dot_product_attention(queries, keys, values, mask=is_visible)
            return x + resize(y, x.shape)
        keys, values = jnp.repeat(keys, 2, 2), jnp.repeat(values, 2, 2)
        if spelling == "einsum":
            logits = jnp.einsum("btnk,bsnk->bnts", queries, keys) / 32**0.5
        else:
            logits = (queries / 32**0.5).transpose(0, 2, 1, 3) @ keys.transpose(0, 2, 3, 1)
        logits = logits if cap is None else cap * jnp.tanh(logits / cap)
        logits = logits if is_visible is None else jnp.where(is_visible, logits, -1e9)
        return x + resize(jnp.einsum("bnts,bsnk->btnk", jax.nn.softmax(logits), values), x.shape)

    return layer


def convolution(draw):
    space = draw.choice("space", ["H", "HW"])
    of_x = draw.choice("images", [f"N{space}C", f"NC{space}"])
    of_kernel = draw.choice("kernel", [f"{space}IO", f"OI{space}"])
    taps, groups = draw.choice("taps", [1, 2, 3]), draw.choice("groups", [1, 1, 1, 2])
    strides, dilations = ([draw.choice(x, [1, 1, 2])] * len(space) for x in ("stride", "dilation"))
    sizes = {"H": taps, "W": 2, "I": draw.width // groups, "O": 64}
    # With more padding than the kernel spans, plain JAX has wrong gradients on a CPU.
    causal = [((sizes[letter] - 1) * dilations[0], 0) for letter in space]
    padding = draw.choice("padding", ["SAME", causal])
    inputs = [axis for axis, letter in enumerate(of_kernel) if letter != "O"]
    kernel = draw.weight([sizes[letter] for letter in of_kernel], inputs)
    kernel.may_stay_float, kernel.is_convolved = groups > 1, True

    def layer(params, x, ids):
        images = x if space == "H" else jnp.stack([x, jnp.sin(x), jnp.cos(x)], 2)
        images = jnp.moveaxis(images, -1, of_x.index("C"))
        axes = of_x, of_kernel, of_x
        y = lax.conv_general_dilated(
            images, kernel(params), strides, padding, None, dilations, axes, groups
        )
        return x + resize(jax.nn.gelu(jnp.moveaxis(y, of_x.index("C"), -1)), x.shape)

    return layer


# Plain indexing promises that no index is too large, or else its gradient is undefined.
LOOKUPS = {
    "index": lambda table, ids: table[ids.clip(max=VOCABULARY - 1)],
    # Scaled first, since a table whose rows are compared counts as a mask.
    "take": lambda table, ids: jnp.nan_to_num(0.9 * jnp.take(table, ids, axis=0)),
    "fill": lambda table, ids: table.at[ids].get(mode="fill", fill_value=0.1),
    "wrap": lambda table, ids: jnp.take(table, ids, axis=0, mode="wrap"),
    "mapped": lambda table, ids: jax.vmap(jax.vmap(lambda token: table[token]))(ids // 2),
    "columns": lambda table, ids: jnp.moveaxis(table.T[:, ids // 2], 0, -1),
    "heads": lambda table, ids: jnp.take(
        table.reshape(len(table), 2, -1), ids, axis=0, fill_value=0
    ).reshape(*ids.shape, -1),
}


def embedding(draw):
    look_up = LOOKUPS[draw.choice("lookup", LOOKUPS)]
    odd_id, is_tied = draw.choice("odd_id", [0, -1, VOCABULARY]), draw.choice("tied", [False, True])
    # Without a matmul, only a table with one embedding in each row or column must be recognized.
    has_columns = draw.choice("in_columns", [False, False, True])
    shape = (draw.width, VOCABULARY) if has_columns else (VOCABULARY, draw.width)
    weight = draw.weight(shape, [int(not has_columns)], is_plain=not is_tied)
    weight.is_column_table = has_columns and not is_tied
    weight.may_stay_float = weight.is_column_table and draw.width < VOCABULARY

    def layer(params, x, ids):
        table = weight(params).T if has_columns else weight(params)
        x = x + 8 * look_up(table, jnp.where(ids % 4 == 0, odd_id, ids))
        return resize(x @ table.T, x.shape) if is_tied else x

    return layer


def route_ragged(x, kernels, ids):
    rows, choices = x.reshape(ids.size, -1), ids.ravel() % NUM_EXPERTS
    order, counts = jnp.argsort(choices), jnp.bincount(choices, length=NUM_EXPERTS)
    return lax.ragged_dot(rows[order], kernels, counts)[jnp.argsort(order)].reshape(x.shape)


def take_or_drop(kernels, ids, fill_value):
    """Gathers experts, where one index in four is out of bounds."""
    return jnp.take(kernels, ids % (NUM_EXPERTS + 1), axis=0, fill_value=fill_value)


ROUTINGS = {
    "all": lambda x, kernels, ids: jnp.einsum("btd,edf->btef", x, kernels).mean(2),
    "gather": lambda x, kernels, ids: jnp.einsum("btd,btdf->btf", x, kernels[ids % NUM_EXPERTS]),
    "dropped": lambda x, kernels, ids: (
        x + jnp.einsum("btd,btdf->btf", x, take_or_drop(kernels, ids, 0))
    ),
    "top_2": lambda x, kernels, ids: jnp.einsum(
        "btkd,btkdf->btf",
        jnp.stack([x, jnp.sin(x)], 2),
        take_or_drop(kernels, jnp.stack([ids, ids // 4], -1), 0.05),
    ),
    "by_example": lambda x, kernels, ids: x @ take_or_drop(kernels, ids[:, 0], -0.1),
    "loop": lambda x, kernels, ids: lax.map(
        lambda pair: pair[0] @ take_or_drop(kernels, pair[1], 0.1), (x, ids[:, 0])
    ),
    "masks": lambda x, kernels, ids: sum(
        jnp.where(ids[..., None] % NUM_EXPERTS == n, x @ kernels[n], 0) for n in range(NUM_EXPERTS)
    ),
    "ragged": route_ragged,
}


def experts(draw):
    route = ROUTINGS[draw.choice("routing", ROUTINGS)]
    # Fixed slices of a flattened stack are rows of one matrix, which rightly share their scales.
    is_plain = route is ROUTINGS["masks"]
    kernels = draw.weight((NUM_EXPERTS, draw.width, draw.width), [1], is_plain=is_plain)
    return lambda params, x, ids: route(x, kernels(params), ids)


def routed(draw):
    """Experts in one matrix, and their router. Its gates are smooth, unlike most."""
    router = draw.add(
        "router", draw.generator.normal(0, draw.width**-0.5, (draw.width, NUM_ROUTED))
    )
    kernels = draw.weight((NUM_ROUTED, draw.width, 8), [1], is_plain=True)
    (name,), shape = kernels.names, (NUM_ROUTED, draw.width, 8)
    draw.params[name] = draw.params[name].reshape(-1, 8)
    kernels.restore, kernels.router = lambda xp, stored: stored.reshape(shape), router

    def layer(params, x, ids):
        scores = jax.nn.standardize(x) @ params[router]  # or stacked layers would cube errors
        # Quantized inputs may swap two nearly tied experts, which must not make a gradient jump.
        threshold = lax.stop_gradient(lax.top_k(scores, 9)[0][..., -1:])
        margins = jax.nn.relu(scores - threshold)
        gates = margins * jnp.tanh(margins)
        outputs = jnp.einsum("btd,edf->btef", x, kernels(params))
        return resize(jnp.einsum("bte,btef->btf", gates, outputs), x.shape) / 3

    return layer


def in_other_units(draw):
    """One input is large, and has tiny weights or none. Only `low_bits` rescales inputs."""
    outputs, is_unused = draw.choice("outputs", [6, 7, 32]), draw.choice("unused", [False, True])
    units = np.ones((4 * draw.width, 1), np.float32)
    units[5] = 1000 if draw.rotates else 1
    factors = np.where(is_unused & (units > 1), 0, 1 / units)
    weight = draw.weight((len(units), outputs), [0], is_plain=True, factors=factors)
    weight.units = units

    def layer(params, x, ids):
        features = jnp.concatenate([x, jnp.sin(x), jnp.cos(x), jnp.sin(3 * x)], -1)
        return resize((features * units.T[None].astype(x.dtype)) @ weight(params), x.shape)

    return layer


def causal(draw):
    """A triangular or banded matrix. Clipping by its moments would lose the sparser outputs."""
    distances = np.subtract.outer(*2 * [np.arange(draw.width)])
    is_near = (distances >= 0) & (distances < draw.choice("band", [draw.width, 16]))
    factors = is_near if draw.rotates else 1.0
    weight = draw.weight((draw.width, draw.width), [0], is_plain=True, factors=factors)
    weight.has_structural_zeros = draw.rotates
    return lambda params, x, ids: x @ weight(params)


def row_parallel(draw):
    weight = draw.weight((draw.width, draw.width), [0], is_plain=True)
    weight.is_split_by_inputs = True

    def layer(params, x, ids):
        kernel = weight(params)
        if len(kernel) == draw.width:
            return x @ kernel
        part = lax.dynamic_slice_in_dim(x, lax.axis_index("model") * len(kernel), len(kernel), -1)
        return lax.psum(part @ kernel, "model")

    return layer


def recurrent(draw):
    weight = draw.weight((2 * draw.width, draw.width), [0])
    is_split, is_reversed = (draw.choice(what, [False, True]) for what in ("split", "reverse"))

    def layer(params, x, ids):
        def advance(state, frame):
            kernel = weight(params)
            if is_split:
                state = jnp.tanh(frame @ kernel[: draw.width] + state @ kernel[draw.width :])
            else:
                state = jnp.tanh(jnp.concatenate([frame, state], -1) @ kernel)
            return state, state

        return lax.scan(advance, x[:, 0], x.swapaxes(0, 1), reverse=is_reversed)[1].swapaxes(0, 1)

    return layer


def update(x, a, b):
    return x @ a @ b / 2


def drop(x):
    return jnp.where(jax.random.bernoulli(jax.random.key(0), 0.75, x.shape), x / 0.75, 0)


# Each computes x @ (w + a @ b / 2), apart from dropout.
MERGED_ADAPTERS = {
    "beside": lambda x, w, a, b: x @ w + 0.5 * (x @ a @ b),
    "summed": lambda x, w, a, b: x @ (w + a @ b / 2),
    "product_first": lambda x, w, a, b: x @ (a @ b) / 2 + x @ w,
    "einsum": lambda x, w, a, b: x @ w + jnp.einsum("btr,rf->btf", (x / 2) @ a, b),
    "jitted": lambda x, w, a, b: x @ w + jax.jit(update)(x, a, b),
    "dropout": lambda x, w, a, b: x @ w + update(drop(x), a, b),
}
OTHER_ADAPTERS = {
    "checkpoint": lambda x, w, a, b: x @ w + jax.checkpoint(update)(x, a, b),
    "subtracted": lambda x, w, a, b: x @ w - update(-x, a, b),
    "loop": lambda x, w, a, b: x @ w + lax.map(lambda row: update(row, a, b), x),
    "switched": lambda x, w, a, b: (
        x @ w + lax.cond(x.size > 0, update, lambda x, a, b: 0 * x, x, a, b)
    ),
    "gains": lambda x, w, a, b: x @ w + (x @ a * jnp.full((1, 1, len(b)), 0.5, x.dtype)) @ b,
}


def adapted(draw):
    """A dense layer with a LoRA adapter. The other call omits its dropout, or else all of it."""
    forms = MERGED_ADAPTERS | OTHER_ADAPTERS
    form = draw.choice("adapter", [*MERGED_ADAPTERS, *forms])
    weight = draw.weight((draw.width, draw.width), [0], is_plain=True)
    rank = draw.choice("rank", [16, 16, draw.width])
    down = draw.add("down", draw.generator.normal(0, draw.width**-0.5, (draw.width, rank)))
    # The update has the quiet outputs of the weight.
    up = draw.add("up", draw.params[weight.names[0]][:rank] * (draw.width / rank) ** 0.5)
    weight.adapter, weight.must_be_merged = (down, up, 0.5), form in MERGED_ADAPTERS
    weight.has_dropout, weight.is_summed = form == "dropout", form == "summed"

    def layer(params, x, ids):
        operands = x, weight(params), params[down], params[up]
        if not is_other_call(ids):
            return forms[form](*operands)
        return forms["beside"](*operands) if weight.has_dropout else x @ weight(params)

    return layer


def resize(y, shape):
    """Folds or repeats the values of each example, so that all of them count."""
    values, size = y.reshape(len(y), -1), math.prod(shape[1:])
    num_folds = -(-values.shape[1] // size)
    values = jnp.pad(values, [(0, 0), (0, num_folds * size - values.shape[1])], "wrap")
    return (values.reshape(len(y), num_folds, size).sum(1) / num_folds**0.5).reshape(shape)


LAYERS = [*2 * [dense, embedding, experts, adapted], gated, heads, block_diagonal, reused]
LAYERS += [attention, convolution, recurrent, routed, in_other_units, causal, row_parallel]
