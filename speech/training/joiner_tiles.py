"""Runs a transducer's joiner on a few frames at a time, with the result of one call on all frames.

A plain scan over the tiles would differ from that call in two ways. It would sum the gradients of
half-precision weights in half precision, and it would repeat one dropout mask in every tile. Both
the weights and the random keys are hidden in the joiner's closure, so the joiner is traced, and the
scan evaluates its jaxpr. That also lets a joiner quantize its weights once for all tiles.

A *tile* is a few consecutive frames, ``[batch, frames, 1, size]``. A *node* is a pair of a frame
and one of the U + 1 label prefixes. `read` reduces a tile's logits to the few log probabilities
that the loss needs, and the *normalizer* is the logits' logsumexp. `jaxprs.interpret` evaluates a
jaxpr by calling a *rule* on each equation and its operands; `jaxprs.bind` evaluates one unchanged.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.extend.core import JaxprEqn, jaxprs_in_params

from ...core.jax_tools import accelerators, jaxprs
from .joiner_modules import Joiner

NORMALIZER = "transducer_normalizer"  # checkpoint name of the only array that a tile saves

# The default size of a tile, which suits the caches of a CPU.
_TILE_NODES = 2048
_TILE_LOGITS = 2**19
_ACCELERATOR_FACTOR = 64


def read_tiles(
    read: Callable[[jax.Array], Any],
    joiner: Joiner,
    encoded: jax.Array,
    predicted: jax.Array,
    *,
    num_logits: int,
    frames_per_tile: int | None,
) -> Any:
    """Computes ``read(logits)`` for all frames, while holding the logits of only one tile.

    Args:
        read: maps logits ``[batch, frames, U + 1, num_logits]`` to a few values per node.
        joiner: computes these logits from a tile and the predictor's outputs.
        encoded: the encoder's frames, ``[batch, T, E]``.
        predicted: the predictor's outputs, ``[batch, U + 1, P]``.
        num_logits: logits per node.
        frames_per_tile: with None, a tile suits a CPU's caches, and is larger on an accelerator.

    Returns:
        The results of `read`, joined over the tiles: ``[batch, T, U + 1, ...]``.
    """
    scan = functools.partial(_scan_tiles, read, joiner, encoded, predicted)
    if frames_per_tile is not None:
        if frames_per_tile < 1:
            raise ValueError(f"`frames_per_tile` must be at least 1, got {frames_per_tile}.")
        return scan(frames_per_tile)
    batch, num_frames, _ = encoded.shape
    max_nodes = min(_TILE_NODES, _TILE_LOGITS // num_logits)
    nodes_per_frame = batch * predicted.shape[1]
    cpu_frames = max_nodes / nodes_per_frame
    accelerator_frames = min(int(_ACCELERATOR_FACTOR * cpu_frames), num_frames)
    return jax.lax.platform_dependent(
        cpu=lambda: scan(max(1, int(cpu_frames))),
        default=lambda: scan(max(1, accelerator_frames)),
    )


def _scan_tiles(
    read: Callable[[jax.Array], Any],
    joiner: Joiner,
    encoded: jax.Array,
    predicted: jax.Array,
    frames_per_tile: int,
) -> Any:
    """Computes ``read(joiner(...))`` in a checkpointed loop over tiles of `frames_per_tile` frames.

    `encoded` is ``[batch, T, E]``, `predicted` ``[batch, U + 1, P]``, and the results are
    ``[batch, T, U + 1, ...]``. Ten frames in tiles of 4 are padded to three tiles, and the results
    of the two extra frames are dropped.
    """
    batch, num_frames, size = encoded.shape
    num_tiles = -(-num_frames // frames_per_tile)  # rounded up
    num_padding_frames = num_tiles * frames_per_tile - num_frames
    tiles = jnp.pad(encoded, ((0, 0), (0, num_padding_frames), (0, 0)))
    tiles = tiles.reshape(batch, num_tiles, frames_per_tile, 1, size).swapaxes(0, 1)
    join_tile = _trace_for_tiles(lambda tile: joiner(tile, predicted[:, None]), tiles[0])

    # The forward pass saves only the normalizers; the backward pass recomputes the logits.
    @functools.partial(
        jax.checkpoint,
        prevent_cse=False,  # unnecessary inside a loop
        policy=jax.checkpoint_policies.save_only_these_names(NORMALIZER),
    )
    def read_tile(index_and_tile: tuple[jax.Array, jax.Array]) -> Any:
        return read(join_tile(*index_and_tile))

    def untile(by_tile: jax.Array) -> jax.Array:
        """``[tiles, batch, frames, ...] -> [batch, T, ...]``."""
        by_frame = by_tile.swapaxes(0, 1).reshape(batch, -1, *by_tile.shape[3:])
        return by_frame[:, :num_frames]

    results = jax.lax.map(read_tile, (jnp.arange(num_tiles), tiles))
    return jax.tree.map(untile, results)


def _trace_for_tiles(
    join: Callable[[jax.Array], jax.Array], first_tile: jax.Array
) -> Callable[[jax.Array, jax.Array], jax.Array]:
    """Turns ``join(tile)`` into ``join_tile(index, tile)``, for use inside a scan.

    The result evaluates the jaxpr of `join` with three changes: each tile gets its own dropout
    mask, gradients of closed-over weights accumulate in float32, and jitted calls that do not
    depend on the tile run only once.
    """
    jaxpr = longer_jaxpr = jax.make_jaxpr(join)(first_tile)
    draws_random_numbers = any(map(_random_shapes, jaxpr.eqns))
    if draws_random_numbers:
        # A draw is per frame if its shape changes in a second trace with one more frame.
        longer_tile = jnp.pad(first_tile, ((0, 0), (0, 1), (0, 0), (0, 0)))
        longer_jaxpr = jax.make_jaxpr(join)(longer_tile)

    # A scan sums a constant's gradient in the constant's dtype. So half-precision arrays enter the
    # scan as float32, and are cast back inside it.
    constants = jaxpr.consts
    in_float32 = {id(x): x.astype(jnp.float32) for x in constants if _is_traced_half_precision(x)}

    def restore_dtype(variable: Any, value: Any) -> Any:
        return in_float32[id(value)].astype(value.dtype) if id(value) in in_float32 else value

    hoisted = _hoist_tile_independent_calls(jaxpr)

    logits_type: Any = jaxpr.out_avals[0]

    def is_by_node(x: Any) -> bool:
        """Whether `x` holds a vector of floats for each node, as the logits do."""
        kind = jax.typeof(x)
        is_float = jnp.issubdtype(kind.dtype, jnp.floating)
        return is_float and kind.shape[:-1] == logits_type.shape[:-1]

    def join_tile(index: jax.Array, tile: jax.Array) -> jax.Array:
        run_with_tile_keys = _fold_in_rule(index, longer_jaxpr)

        def rule(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
            if id(equation) in hoisted:  # computed once, before the scan
                return hoisted[id(equation)]
            results = run_with_tile_keys(equation, operands)
            if any(map(is_by_node, operands)):
                return results
            # Here frames meet prefixes. The gradient is summed over the prefixes, for which XLA
            # would transpose the joiner's activations, although a GPU sums any axis at full speed.
            return [accelerators.row_major(x) if is_by_node(x) else x for x in results]

        # `rule` evaluates each equation, and `restore_dtype` supplies each constant.
        (logits,) = jaxprs.interpret(jaxpr, [tile], rule, restore_dtype)
        return logits

    return join_tile


def _hoist_tile_independent_calls(jaxpr: Any) -> dict[int, Sequence[Any]]:
    """Returns the results of the jitted calls that all tiles share, by the `id` of their equation.

    In ``tile @ jit(quantize)(weights)``, the call of `quantize` is computed here, once. JAX would
    move it out of the loop in the forward pass, but not in a checkpoint's backward pass. Equations
    that are no calls stay in the loop, where a broadcast, say, costs nothing.

    To find these calls, `jaxpr` is evaluated with None for the tile. That None spreads to whatever
    depends on the tile, has side effects, or draws random numbers.
    """
    hoisted = {}

    def rule(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        needs_tile = any(x is None for x in operands)
        if needs_tile or equation.effects or _random_shapes(equation):
            return [None] * len(equation.outvars)
        results = jaxprs.bind(equation, operands)
        # A half-precision result stays in the loop; as a constant of the scan, its gradient would
        # be summed in half precision.
        is_call = equation.primitive.name in jaxprs.PLAIN_CALLS
        if is_call and not any(map(_is_traced_half_precision, results)):
            hoisted[id(equation)] = results
        return results

    jaxprs.interpret(jaxpr, [None], rule)
    return hoisted


def _is_traced_half_precision(x: Any) -> bool:
    return isinstance(x, Tracer) and x.dtype in (jnp.bfloat16, jnp.float16)


def _fold_in_rule(index: jax.Array, longer_jaxpr: Any) -> Callable[..., Sequence[Any]]:
    """Returns an interpreter rule that gives tile number `index` its own dropout masks.

    The rule folds `index` into the keys of per-frame random draws. These have another shape in
    `longer_jaxpr`, the same function traced with one more frame: a dropout mask
    ``[batch, 4, U + 1, size]`` is ``[batch, 5, U + 1, size]`` there. A DropConnect mask on the
    weights keeps its shape, and so keeps its key: all tiles share it.
    """
    longer_draws = filter(_random_shapes, longer_jaxpr.eqns)  # the equations that draw, in order
    fold_in = jnp.vectorize(lambda key: jax.random.fold_in(key, index))

    def rule(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        shapes = _random_shapes(equation)
        if not shapes:  # it draws nothing
            return jaxprs.bind(equation, operands)
        counterpart = next(longer_draws)  # both jaxprs draw in the same order
        is_shared_by_tiles = shapes == _random_shapes(counterpart)
        if is_shared_by_tiles:
            return jaxprs.bind(equation, operands)
        if equation.primitive.name in jaxprs.PLAIN_CALLS | jaxprs.CHECKPOINTS:
            # Descend into the call, which may hold both per-frame and shared draws.
            inner_rule = _fold_in_rule(index, jaxprs.called_jaxpr(counterpart))
            return jaxprs.interpret(jaxprs.called_jaxpr(equation), operands, inner_rule)
        if not any(map(_is_key, operands)):
            raise ValueError(
                f"`joiner` draws random numbers inside `{equation.primitive.name}`, so all tiles "
                "would get the same ones. Create the key outside it, with `jax.random.key`."
            )
        return jaxprs.bind(equation, [fold_in(x) if _is_key(x) else x for x in operands])

    return rule


def _random_shapes(equation: JaxprEqn) -> list[tuple[int, ...]]:
    """The shapes of the random arrays that an equation and those nested in it draw."""
    if equation.primitive.name == "random_bits":
        result: Any = equation.outvars[0].aval
        return [result.shape]
    shapes = []
    for jaxpr in jaxprs_in_params(equation.params):  # such as the body of a call or a loop
        for inner_equation in jaxpr.eqns:
            shapes += _random_shapes(inner_equation)
    return shapes


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(jax.typeof(x).dtype, jax.dtypes.prng_key)
