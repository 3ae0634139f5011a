"""Digests of traced functions and of arrays, which are equal in every process and run.

A jaxpr's text would not do: it omits the values of constants, and shows memory addresses.
"""

import functools
import hashlib
import itertools
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal

from ...jax_tools import global_arrays
from ...jax_tools.jaxprs import walk

_ADDRESS = re.compile(r"0x[0-9a-f]+")


def of_array(array: Any) -> str:
    """Digests an array. If it is sharded across processes, all of them must call this."""
    is_key = jnp.issubdtype(jax.typeof(array).dtype, jax.dtypes.prng_key)
    numbers = global_arrays.gather(jax.random.key_data(array) if is_key else array)
    digest = hashlib.sha256(f"{numbers.dtype} {numbers.shape}".encode())
    if numbers.nbytes:  # The tangents of integers have a dtype without bytes.
        digest.update(np.ascontiguousarray(numbers).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


def of_jaxpr(jaxpr: Any) -> str:
    """Digests the operations of a traced function, their connections and their constants."""

    @functools.cache  # The layers of a model often share their jitted functions.
    def describe_jaxpr(inner: Any) -> str:
        results = (equation.outvars for equation in inner.eqns)
        variables = [*itertools.chain(inner.constvars, inner.invars, *results)]
        numbers = {variable: number for number, variable in enumerate(variables)}

        def identify(operand: Any) -> Any:
            return of_array(operand.val) if isinstance(operand, Literal) else numbers[operand]

        steps: list[Any] = [*map(of_array, inner.consts), *map(_describe_type, variables)]
        for equation in inner.eqns:
            options = describe_option(equation.params)
            steps.append((equation.primitive.name, options, [*map(identify, equation.invars)]))
        steps.append([*map(identify, inner.outvars)])
        return hashlib.sha256(repr(steps).encode()).hexdigest()

    def describe_option(value: Any) -> Any:
        if hasattr(value, "eqns"):
            return describe_jaxpr(value)
        if isinstance(value, np.ndarray | jax.Array):
            return of_array(value)
        if isinstance(value, dict):
            return [(key, describe_option(value[key])) for key in sorted(value, key=str)]
        if isinstance(value, tuple | list):
            return [*map(describe_option, value)]
        if isinstance(value, set | frozenset):  # whose order differs between processes
            return sorted(map(repr, value))
        return _ADDRESS.sub("", repr(value))

    return describe_jaxpr(jaxpr)


def hides_code(jaxpr: Any) -> bool:
    """Tells whether a function takes values from a Python callback, whose code no jaxpr shows."""
    return any("callback" in x.primitive.name and x.outvars for x in walk(jaxpr))


def _describe_type(variable: Any) -> str:
    return f"{getattr(variable.aval, 'dtype', '')} {getattr(variable.aval, 'shape', '')}"
