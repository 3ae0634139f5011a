"""First derivatives of results that NumPy computes from a crystal.

The couplings decide the magnetic order, and with it the shapes of arrays, so these results cannot
be compiled. But `jax.grad` and `jax.jacfwd` know the values at which they differentiate. NumPy
solves the eigenproblem there, and JAX differentiates an expectation value in its fixed
eigenvectors, which has the same first derivative (Hellmann-Feynman theorem).
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ....core.jax_tools.accelerators import precise
from ...tracing import as_floats, is_traced
from ._fourier import transform_dipoles
from .crystal import Bond, Crystal

# Maps a crystal with traced couplings to an array that has the first derivatives of a result.
Expectation = Callable[[Crystal], jax.Array]

_BOND_TERMS = ("bonds", "biquadratic")
_OTHER_TERMS = ("anisotropy", "cubic", "cubic_axes", "moments", "field")


def differentiable(
    name: str, solve: Callable[[Crystal], tuple[Any, Expectation]], crystal: Crystal
) -> Any:
    """Returns the result of ``solve(crystal)``, with first derivatives by any traced couplings.

    Args:
        name: the public function, for error messages.
        solve: maps a concrete crystal to a result and its `Expectation`.
        crystal: the spins and their couplings, traced or not.
    """
    if not is_traced(vars(crystal)):
        return solve(crystal)[0]

    def solve_at(couplings: dict[str, Any]) -> tuple[jax.Array, Expectation]:
        if is_traced(couplings):
            raise TypeError(
                f"`{name}` searches for the magnetic order, so it supports first derivatives but "
                "not `jax.jit`, `jax.vmap` or higher derivatives. Call it outside the "
                "transformation: use `jax.grad` or `jax.jacfwd` alone, and a loop over crystals."
            )
        concrete = _replace_couplings(crystal, jax.tree.map(as_floats, couplings))
        result, expectation = solve(drop_zero_bonds(concrete))
        return jnp.asarray(result, float), expectation

    @jax.custom_jvp
    def compute(couplings: dict[str, Any]) -> jax.Array:
        return solve_at(couplings)[0]

    @compute.defjvp
    def compute_jvp(primals, tangents):
        result, expectation = solve_at(*primals)

        @precise
        def expect(couplings: dict[str, Any]) -> jax.Array:
            return expectation(_replace_couplings(crystal, couplings))

        return result, jax.jvp(expect, primals, tangents)[1]

    return compute(_read_couplings(crystal))


def drop_zero_bonds(crystal: Crystal) -> Crystal:
    """Removes the bonds that are known to be zero, which `join_ends` keeps if they are traced."""

    def is_coupled(bond: Bond) -> bool:
        is_nonzero = (as_floats(bond.exchange) != 0).any()  # concrete under `jax.grad`
        return is_traced(is_nonzero) or bool(is_nonzero)

    return dataclasses.replace(
        crystal,
        bonds=tuple(filter(is_coupled, crystal.bonds)),
        biquadratic=tuple(filter(is_coupled, crystal.biquadratic)),
    )


def expect_exchange(crystal: Crystal, vector: np.ndarray, modes: np.ndarray) -> jax.Array:
    """Averages J(q), with dipoles, over normalized `modes` ``[num, sites, 3]`` at one q; meV."""
    density = np.einsum("mia,mjb->iajb", modes.conj(), modes) / len(modes)
    weights = [
        density[bond.source, :, bond.target] * np.exp(2j * np.pi * vector @ bond.cell)
        for bond in crystal.bonds
    ]
    total = jnp.sum(np.real(weights) * jnp.stack([bond.exchange for bond in crystal.bonds]))
    if crystal.dipoles:
        unit_moments = dataclasses.replace(crystal, moments=np.ones(len(crystal.positions)))
        pairs = np.sum(density * transform_dipoles(unit_moments, vector[None])[0], (1, 3)).real
        total += crystal.moments @ pairs @ crystal.moments
    return total


def _read_couplings(crystal: Crystal) -> dict[str, Any]:
    """Returns a crystal's differentiable numbers as a pytree of float arrays."""
    couplings: dict[str, Any] = {}
    for name in _BOND_TERMS:
        couplings[name] = [as_floats(bond.exchange) for bond in getattr(crystal, name)]
    for name in _OTHER_TERMS:
        value = getattr(crystal, name)
        couplings[name] = None if value is None else as_floats(value)
    return couplings


def _replace_couplings(crystal: Crystal, couplings: dict[str, Any]) -> Crystal:
    """Is the inverse of `_read_couplings`."""
    changes = dict(couplings)
    for name in _BOND_TERMS:
        pairs = zip(getattr(crystal, name), couplings[name], strict=True)
        changes[name] = tuple(bond._replace(exchange=exchange) for bond, exchange in pairs)
    return dataclasses.replace(crystal, **changes)
