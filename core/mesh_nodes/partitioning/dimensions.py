"""Lists the dimensions along which each primitive can be partitioned across the nodes.

A dimension qualifies if each node needs only its slice of the operands. A `Split` describes one
such dimension, much like one index letter of an einsum: it gives the dimension's position in each
operand and in the outputs. A dimension that does not appear in the outputs is reduced.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import CONVOLUTIONS, KERNEL_CHOICE
from ...kernels import choice
from .distributions import Distribution, shape_of, shard_evenly, type_of
from .positions import Known, Positions


class Split(NamedTuple):
    """One way to divide an equation."""

    operands: tuple[int | None, ...]  # None for an operand that each node needs whole
    result: int | None  # None if the dimension is reduced
    cuts: tuple[int, ...] = ()  # where the equation cuts or extends the dimension
    column: int | None = None  # of the indices, if it holds each example's own position
    result_block: int | None = None  # if it is not the operands'
    groups: str | None = None  # the parameter that counts a convolution's groups, if they are dealt


# How the nodes' results are combined where the examples are reduced; all others are summed.
# `psum`, `pmax` and `pmin` are what a user's `vmap` with an axis name leaves of its collectives.
EXTREMES = {
    **dict.fromkeys(("reduce_max", "reduce_or", "pmax"), "max"),
    **dict.fromkeys(("reduce_min", "reduce_and", "pmin"), "min"),
}

# The last two lines are those that jax 0.12 adds.
_ELEMENTWISE = """
    abs acos acosh add add_any and asin asinh atan atan2 atanh bessel_i0e bessel_i1e cbrt ceil clamp
    clz complex conj convert_element_type copy cos cosh digamma div eq eq_to erf erf_inv erfc exp
    exp2 expm1 floor ge gt igamma igamma_grad_a igammac imag integer_pow is_finite le le_to lgamma
    log log1p logistic lt lt_to max min mul name ne neg nextafter not or polygamma population_count
    pow random_clone random_fold_in random_seed real reduce_precision
    regularized_incomplete_beta rem reshard round rsqrt select_n sharding_constraint shift_left
    shift_right_arithmetic shift_right_logical sign sin sinh sqrt square stage stop_gradient sub tan
    tanh xor zeta
    acospi asinpi atan2pi atanpi cospi exp2m1 fma fmuladd log2 log2p1 one_minus_square
    random_gamma_grad sinpi tanpi
"""


def find_split(
    equation: JaxprEqn, operand: int, held: Distribution, known: Sequence[Known], num_nodes: int
) -> Split | None:
    """Finds how to divide an equation so that one sharded operand stays as it is `held`.

    Args:
        equation: of the unchanged program.
        operand: the position of that operand.
        held: its distribution.
        known: which operands are positions of examples.
        num_nodes: among which it is sharded.
    """
    name = equation.primitive.name
    if name == "reshape":
        return _reshape(equation, held, num_nodes)
    if name == "gather":
        splits = _gather(equation, known[1])
    elif name.startswith("scatter"):
        splits = _scatter(equation, known[1])
    else:
        splits = _RULES[name](equation) if name in _RULES else ()
    # A cut must leave every node the same number of blocks on each side.
    one_round = held.block * num_nodes
    for split in splits:
        cuts_between_rounds = all(cut % one_round == 0 for cut in split.cuts)
        if split.operands[operand] == held.dimension and cuts_between_rounds:
            return split
    return _groups(equation, operand, held, num_nodes) if name in CONVOLUTIONS else None


def local_options(equation: JaxprEqn, split: Split, num_nodes: int) -> dict[str, Any]:
    """Returns the parameters of an equation, with the lengths that they have on one node."""
    name, options = equation.primitive.name, dict(equation.params)

    def shrink(key: str, dimension: int | None) -> None:
        options[key] = tuple(
            length // num_nodes if i == dimension else length
            for i, length in enumerate(options[key])
        )

    dimension = split.operands[0]
    if split.groups is not None:
        options[split.groups] //= num_nodes
    elif name == "broadcast_in_dim":
        shrink("shape", split.result)
    elif name == "reshape":
        shrink("new_sizes", split.result)
    elif name == "slice":
        shrink("start_indices", dimension)
        shrink("limit_indices", dimension)
    elif name in ("dynamic_slice", "gather") and split.operands[1] is None:
        shrink("slice_sizes", dimension)
    elif name == "split" and dimension == options["axis"]:
        options["sizes"] = tuple(size // num_nodes for size in options["sizes"])
    elif name == "pad":
        options["padding_config"] = tuple(
            (low // num_nodes, high // num_nodes, 0) if i == dimension else (low, high, interior)
            for i, (low, high, interior) in enumerate(options["padding_config"])
        )
    return options


def _dimensions(variable: Any, but: Sequence[int] = ()) -> list[int]:
    return [i for i in range(len(shape_of(variable))) if i not in but]


def _in_place(equation: JaxprEqn, dimension: int, cuts: Sequence[int] = ()) -> Split:
    """Splits a dimension that has one position in the results and in all operands but scalars."""
    operands = tuple(dimension if shape_of(x) else None for x in equation.invars)
    return Split(operands, dimension, tuple(cuts))


def _elementwise(equation: JaxprEqn) -> Iterator[Split]:
    shapes = list(map(shape_of, equation.invars))
    for i, length in enumerate(shape_of(equation.outvars[0])):
        # Scalars and dimensions of length 1 are broadcast.
        yield Split(tuple(i if shape and shape[i] == length else None for shape in shapes), i)


def _leading(equation: JaxprEqn) -> Iterator[Split]:
    """Splits primitives that add or drop trailing dimensions, such as the bits of each key."""
    rank = min(len(shape_of(x)) for x in (*equation.invars, *equation.outvars))
    return (_in_place(equation, i) for i in range(rank))


def _stack_of_matrices(equation: JaxprEqn) -> Iterator[Split]:
    return (_in_place(equation, i) for i in _dimensions(equation.invars[0])[:-2])


def _fft(equation: JaxprEqn) -> Iterator[Split]:
    num_transformed = len(equation.params["fft_lengths"])
    return (_in_place(equation, i) for i in _dimensions(equation.invars[0])[:-num_transformed])


def _named_axes(equation: JaxprEqn) -> tuple[int, ...]:
    """Returns the dimensions on which a primitive acts, whatever it calls them."""
    keys = ("axis", "axes", "dimension", "dimensions")
    axes = next(equation.params[key] for key in keys if key in equation.params)
    return tuple(axes) if isinstance(axes, Sequence) else (axes,)


def _along_axes(equation: JaxprEqn) -> Iterator[Split]:
    others = _dimensions(equation.invars[0], but=_named_axes(equation))
    return (_in_place(equation, i) for i in others)


def _dropping_axes(equation: JaxprEqn) -> Iterator[Split]:
    dropped = _named_axes(equation)
    for result, i in enumerate(_dimensions(equation.invars[0], but=dropped)):
        yield _in_place(equation, i)._replace(result=result)
    if equation.primitive.name in ("reduce_sum", "psum", *EXTREMES):
        yield from (Split((i,), None) for i in dropped)


def _stack(equation: JaxprEqn) -> Iterator[Split]:
    for i, result in enumerate(_dimensions(equation.outvars[0], but=_named_axes(equation))):
        yield _in_place(equation, i)._replace(result=result)


def _transpose(equation: JaxprEqn) -> Iterator[Split]:
    return (Split((i,), result) for result, i in enumerate(equation.params["permutation"]))


def _broadcast(equation: JaxprEqn) -> Iterator[Split]:
    targets = equation.params["broadcast_dimensions"]
    return (Split((i,), result) for i, result in enumerate(targets))


def _pieces(equation: JaxprEqn) -> Iterator[Split]:
    """Splits primitives that join arrays, or cut one into pieces."""
    shapes = [shape_of(x) for x in (*equation.invars, *equation.outvars)]
    for i, lengths in enumerate(zip(*shapes, strict=True)):
        yield _in_place(equation, i, cuts=lengths)


def _slice(equation: JaxprEqn) -> Iterator[Split]:
    options = equation.params
    for i, ends in enumerate(zip(options["start_indices"], options["limit_indices"], strict=True)):
        if options["strides"] is None or options["strides"][i] == 1:
            yield _in_place(equation, i, cuts=ends)


def _pad(equation: JaxprEqn) -> Iterator[Split]:
    for i, (low, high, interior) in enumerate(equation.params["padding_config"]):
        if not interior:
            yield _in_place(equation, i, cuts=(low, high))


def _dynamic_slice(equation: JaxprEqn) -> Iterator[Split]:
    """Splits the dimensions that a slice or an update covers whole, whose start is clamped to 0."""
    shapes = filter(None, map(shape_of, (*equation.invars, *equation.outvars)))
    for i, lengths in enumerate(zip(*shapes, strict=True)):
        if len(set(lengths)) == 1:
            yield _in_place(equation, i)


def _pooling(equation: JaxprEqn) -> Iterator[Split]:
    options = equation.params
    for i, padding in enumerate(options["padding"]):
        keys = ("window_dimensions", "window_strides", "base_dilation")
        if not any(padding) and all(options[key][i] == 1 for key in keys if key in options):
            yield _in_place(equation, i)


def _dot(equation: JaxprEqn) -> Iterator[Split]:
    contracted, batch = equation.params["dimension_numbers"]
    left, right = (
        _dimensions(x, but=(*contracted[side], *batch[side]))
        for side, x in enumerate(equation.invars)
    )
    kept = [*zip(*batch, strict=True), *((i, None) for i in left), *((None, i) for i in right)]
    yield from (Split(operands, result) for result, operands in enumerate(kept))
    yield from (Split(operands, None) for operands in zip(*contracted, strict=True))


def _convolution(equation: JaxprEqn) -> Iterator[Split]:
    # Each begins with the positions of (batch, features), or for the kernel of (outputs, inputs).
    images, kernel, result = equation.params["dimension_numbers"]
    if equation.params["batch_group_count"] == 1:
        yield Split((images[0], None), result[0])
    if equation.params["feature_group_count"] == 1:  # in a kernel's gradient, examples are features
        yield Split((images[1], kernel[1]), None)


def _groups(equation: JaxprEqn, operand: int, held: Distribution, num_nodes: int) -> Split | None:
    """Splits a convolution whose groups are the examples, as for a gradient of each of them."""
    images, kernel, result = equation.params["dimension_numbers"]
    shape = shape_of(equation.invars[operand])
    for groups, in_images in ("batch_group_count", images[0]), ("feature_group_count", images[1]):
        dimensions = in_images, kernel[0]
        fits = held == shard_evenly(shape, dimensions[operand], num_nodes)
        if fits and equation.params[groups] % num_nodes == 0:
            block = shape_of(equation.outvars[0])[result[1]] // num_nodes
            return Split(dimensions, result[1], result_block=block, groups=groups)
    return None


def _kernel(equation: JaxprEqn) -> Iterator[Split]:
    """Splits the call of a native kernel along the axes that its caller has named."""
    batch = choice.batch_of(equation)
    return (Split(axes, result) for result, axes in enumerate(batch.axes if batch else ()))


def _few_rows(equation: JaxprEqn) -> Iterator[Split]:
    """Splits a packed product on an accelerator: rows ``[matrices?, rows, in]``, then weights."""
    rows, *weights = equation.invars
    dimension = len(shape_of(rows)) - 2
    yield Split((dimension, *[None] * len(weights)), dimension)
    if dimension:
        yield _in_place(equation, 0)


def _reshape(equation: JaxprEqn, held: Distribution, num_nodes: int) -> Split | None:
    """Finds the new dimension that has the same elements of each node, in blocks."""
    old = shape_of(equation.invars[0])
    order = list(equation.params["dimensions"] or range(len(old)))
    later = order[order.index(held.dimension) + 1 :]
    run = held.block * math.prod(old[i] for i in later)  # consecutive elements of one node
    new = shape_of(equation.outvars[0])
    for i, length in enumerate(new):
        stride = math.prod(new[i + 1 :])
        if run and run % stride == 0 and (length * stride) % (run * num_nodes) == 0:
            return Split((held.dimension,), i, result_block=run // stride)
    return None


def _lookups(
    array: Any, indices: Any, slices: Any, numbers: Sequence[Any], known: Known
) -> Iterator[tuple[int | None, int | None, int, int | None]]:
    """Yields the dimensions that belong together in a gather or a scatter.

    Args:
        array: the variable that is indexed.
        indices: that of the indices, whose last dimension has a column for each indexed one.
        slices: that of what is read or written.
        numbers: the five dimension numbers, which both primitives have in the same order.
        known: what is known of the indices.

    Yields:
        The dimension in each of the three variables, and the `Split.column`.
    """
    windows, collapsed, indexed, array_batch, indices_batch = numbers
    partners = dict(zip(indices_batch, array_batch, strict=True))
    for in_indices, in_slices in enumerate(_dimensions(slices, but=windows)):
        if isinstance(known, Positions) and known.dimension == in_indices and not partners:
            column = known.column or 0
            in_array = indexed[column]
            if in_array in collapsed and shape_of(array)[in_array] == shape_of(indices)[in_indices]:
                yield in_array, in_indices, in_slices, column
        yield partners.get(in_indices), in_indices, in_slices, None
    sliced = _dimensions(array, but=(*collapsed, *array_batch))
    for in_array, in_slices in zip(sliced, windows, strict=True):
        if shape_of(array)[in_array] == shape_of(slices)[in_slices]:
            yield in_array, None, in_slices, None


def _gather(equation: JaxprEqn, known: Known) -> Iterator[Split]:
    (array, indices), (slices,) = equation.invars, equation.outvars
    lookups = _lookups(array, indices, slices, equation.params["dimension_numbers"], known)
    for in_array, in_indices, in_slices, column in lookups:
        yield Split((in_array, in_indices), in_slices, column=column)


def _scatter(equation: JaxprEqn, known: Known) -> Iterator[Split]:
    array, indices, slices = equation.invars
    lookups = _lookups(array, indices, slices, equation.params["dimension_numbers"], known)
    can_be_summed = equation.primitive.name == "scatter-add" and type_of(array).dtype != bool
    for in_array, in_indices, in_slices, column in lookups:
        if in_array is not None or can_be_summed:
            yield Split((in_array, in_indices, in_slices), in_array, column=column)


_PRIMITIVES: dict[Callable[[JaxprEqn], Iterator[Split]], str] = {
    _elementwise: _ELEMENTWISE,
    _leading: "bitcast_convert_type random_bits random_gamma random_split random_unwrap "
    "random_wrap",
    _stack_of_matrices: "cholesky eig eigh lu qr svd triangular_solve",
    _fft: "fft",
    _along_axes: "cumlogsumexp cummax cummin cumprod cumsum rev sort top_k",
    _dropping_axes: "argmax argmin reduce reduce_and reduce_max reduce_min reduce_or reduce_prod "
    "reduce_sum reduce_xor squeeze unstack pmax pmin psum",
    _stack: "stack",
    _transpose: "transpose",
    _broadcast: "broadcast_in_dim",
    _pieces: "concatenate split tile",
    _slice: "slice",
    _pad: "pad",
    _dynamic_slice: "dynamic_slice dynamic_update_slice",
    _pooling: "reduce_window reduce_window_max reduce_window_min reduce_window_sum "
    "select_and_gather_add select_and_scatter_add",
    _dot: "dot_general",
    _convolution: " ".join(CONVOLUTIONS),
    _kernel: KERNEL_CHOICE,
    _few_rows: "few_rows_product",
}
_RULES = {name: rule for rule, names in _PRIMITIVES.items() for name in names.split()}
