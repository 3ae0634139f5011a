"""The LSTM's scans of training in the form that suits XLA on an accelerator.

There a frame takes about as long as launching its kernels. So both scans are unrolled, and arranged
for two kernels a frame: the matmul, and everything else.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from ...jax_tools.unrolling import unrolled_scan
from .cell import NUM_DERIVATIVES, Gates, LSTMState, backpropagate_cell


def scan_forward(step: Callable[[Any, jax.Array], Any], state: Any, projected: jax.Array) -> Any:
    """Like ``jax.lax.scan(step, state, projected)``, but with fewer kernels on an accelerator.

    `step` returns the next state, and the outputs (hidden state, six derivatives). Storing an array
    costs a kernel per frame, so the six are concatenated inside the loop, and split after it.
    """

    def joining_step(state: Any, z: jax.Array) -> tuple[Any, Any]:
        # Without the barrier, XLA computes a frame's cell again in the kernels of later frames.
        state, (hidden, derivatives) = jax.lax.optimization_barrier(step(state, z))
        return state, (hidden, jnp.concatenate(derivatives, axis=-1))

    last, (hidden, derivatives) = unrolled_scan(joining_step, state, projected)
    # XLA cancels this split against the concatenation in `backward`.
    return last, (hidden, jnp.split(derivatives, NUM_DERIVATIVES, axis=-1))


def backward(
    matmul: Callable[[jax.Array, jax.Array], jax.Array],
    transposed: jax.Array,
    dlast: LSTMState,
    frames: tuple[jax.Array, Sequence[jax.Array], jax.Array | None],
) -> tuple[LSTMState, tuple[jax.Array, jax.Array]]:
    """Computes `xla.backward` with one kernel between two frames' matmuls.

    A GPU's kernel writes arrays of one shape only, but dz is four times as large as dc. So here
    everything is ``[..., 4, batch, size]``: dc is repeated for each gate, and dh, which is the sum
    over the gates k of ``dz_k W_k^T``, is carried as these four terms.

    Args:
        matmul: of two float arrays.
        transposed: W_h^T, ``[..., 4 size, size]``.
        dlast: the gradients (dh, dc) of the final state.
        frames: for each frame, the gradient of its output, the six derivatives of
            `linearize_cell`, and the quantizer's slope or None.

    Returns:
        The gradients (dh, dc) of the initial state, and each frame's dz and dQ(h).
    """
    hidden_gradients, derivatives, slopes = frames
    size = transposed.shape[-1]
    weights_by_gate = transposed.reshape(*transposed.shape[:-2], 4, size, size)

    def step(carry: Any, frame: Any) -> tuple[Any, Any]:
        """Backpropagates through one frame, with a gate axis: ``[..., 4, batch, size]``."""
        dh_terms, dc = carry
        # The frame's arrays get a gate axis of size 1, to broadcast.
        dh_out, derivatives, slope = jax.tree.map(lambda x: x[..., None, :, :], frame)
        derivatives = jnp.split(derivatives, NUM_DERIVATIVES, axis=-1)
        dh = _add_up_for_each_gate(dh_terms) + dh_out
        # Each gate's dz comes out in four equal copies, of which `_take_own_gate` keeps one.
        dz_by_gate, dc = backpropagate_cell(dh, dc, derivatives)
        dz = _take_own_gate(dz_by_gate).astype(derivatives[0].dtype)
        # The barrier keeps XLA from recomputing this frame in the kernels of later frames.
        dz, dc = jax.lax.optimization_barrier((dz, dc))
        dquantized_terms = matmul(dz, weights_by_gate).astype(dc.dtype)
        dquantized = dquantized_terms.sum(axis=-3)
        # [..., 4, batch, size] -> [batch, ..., 4 size], for the weight's gradient.
        dz = jnp.moveaxis(dz, -2, 0)
        dz = dz.reshape(*dz.shape[:-2], 4 * size)
        dh_terms = dquantized_terms if slope is None else dquantized_terms * slope
        return (dh_terms, dc), (dz, dquantized)

    dh, dc = (jnp.stack([gradient] * 4, axis=-3) for gradient in dlast)
    inputs = hidden_gradients, jnp.concatenate(derivatives, axis=-1), slopes
    # The four terms must add up to dh, so each starts as a quarter of it.
    (dh_terms, dc), gradients = unrolled_scan(step, (dh / 4, dc), inputs, reverse=True)
    dfirst = dh_terms.sum(axis=-3), dc[..., 0, :, :]
    return dfirst, gradients


def _add_up_for_each_gate(terms: jax.Array) -> jax.Array:
    """Replaces each of four terms ``[..., 4, batch, size]`` by their sum.

    XLA fuses these additions into their reader, but gives a broadcast sum a kernel of its own.
    """
    # On a 2 x 2 grid, adding the mirror image along each axis leaves the total in every cell.
    pairs = terms.reshape(*terms.shape[:-3], 2, 2, *terms.shape[-2:])
    pairs += jnp.flip(pairs, -4)
    pairs += jnp.flip(pairs, -3)
    return pairs.reshape(terms.shape)


def _take_own_gate(by_gate: Gates) -> jax.Array:
    """Merges four arrays ``[..., 4, batch, size]``: gate k of the result comes from array k."""
    taken, *others = by_gate
    gates = jnp.arange(4).reshape(4, 1, 1)
    for gate, other in enumerate(others, start=1):
        taken = jnp.where(gates == gate, other, taken)
    return taken
