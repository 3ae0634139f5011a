"""Tells Muon which arrays of a model are matrices, and along which axes these are stacked.

Scanned layers and experts put many matrices into one array, and make vectors look like matrices.
One rule reads an array, from the best evidence that there is:

    1. The trace: `matrix_uses` finds the sides that the model multiplies with.
    2. The annotations of flax or haliax: layers and experts are never part of a side.
    3. The names and shapes, from which the stacking axes are guessed.

`find_matrices` also lets that evidence choose between Muon and AdamW. `diloco` cannot: the choice
lays out its state, which exists before any trace. So it chooses by names and shapes alone, and
`Doubts` tells the user where the rule disagrees.
"""

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import jax
import optax
from optax.contrib import MuonDimensionNumbers

from ..guards import user_warnings
from ..guards.texts import one_line
from ..jax_tools import annotations, trees
from . import matrix_uses, muon, stacked_layers
from .matrix_uses import Role, Use

# Annotations of an axis. A stack of another name, such as "moe_layers", is read as layers too, but
# `find_matrices` does not choose the optimizer by it, which would change stored states.
_STACKING = re.compile(r"layers?|stage|exp|experts?")
_LAYERS = re.compile(r"(\w+_)?layers?")
_WIDTH, _HEADS = re.compile(r"embed\w*"), re.compile(r"(\w+_)?heads")
# Names of arrays. The first is of what holds stacked layers, unless the number of one follows.
_STACK = re.compile(r"(.*\b(layers|blocks|stacked)/)(?!(layers?|blocks?)?_?\d)")
_EXPERTS = re.compile(r"experts?(\b|_)|moe(_?block)?(_\d+)?\b")
_VECTOR = re.compile(r"bias$|(norm|\bln)[\d_]*/(w|weight|gain|gamma)\b")
# Embedding tables, which a product of one-hot rows may read.
_TABLE = re.compile(r"emb(ed\w*)?(\b|_)|\b(wte|wpe)\b|(^|/)tokens$")
# A model's own layers, as against those inside its blocks, lie at the root or in Linen's "params".
_AT_THE_ROOT = re.compile(r"(?:.*\bparams/)?([^/]+)/kernel")
_CLASSIFIERS = ("fc", "linear")  # the last layers of convolutional networks, as in torchvision
_KERNEL = re.compile(r"/(kernel|weight|w)$")
_USUAL_SIDES = re.compile(r"conv|\b(query|key|value|out)/kernel$")  # convolutions, flax's attention
_UNBOUND_AXIS = re.compile(r"unbound axis name: ([^\s.]+)")  # in JAX's error
_REMEDY = "`matrix_axes=gossamer.find_matrices(params, loss, batch)`"
_MAX_NAMES = 5  # that a message lists


class Evidence(NamedTuple):
    """What a program states about one of its arrays, besides its name and shape."""

    annotation: annotations.Names = ()
    use: Use | None = None


class _Weight(NamedTuple):
    """All that is known about an array."""

    name: str  # without the key of a box
    shape: tuple[int, ...]
    annotation: annotations.Names = ()
    use: Use | None = None
    is_in_stack: bool = False  # whether the trace confirms the guessed stacking of a sibling


def find_matrices(
    params: Any, model: Callable[..., Any] | None = None, *examples: Any
) -> muon.MatrixAxes:
    """Identifies the hidden-layer weight matrices that `diloco` should optimize with Muon.

    Under `per_node`, `diloco` finds the axes of its matrices by the same rule, so you need this
    only if `diloco` asks for it in the log, or in a step without `per_node`. In arrays that stack
    several layers or experts, each layer or expert is treated as a separate matrix. Embedding
    tables, the output layer, vectors, per-channel filters and matrices with fewer than 8 rows or
    columns use AdamW.

    If one einsum feeds all experts and the next one sums over them, they look like attention heads,
    and are joined into one matrix. Annotate such experts, or keep them under a key named "experts"
    or "moe". In Flax and Haliax annotations, the axes "layers", "*_layers", "stage", "exp" and
    "experts" index separate matrices.

    Args:
        params: the parameter pytree that you pass to the optimizer, with arrays or abstract shapes
            as leaves. Keep any Flax metadata boxes, such as ``nn.Partitioned``.
        model: an optional function ``model(params, *examples)``, such as the loss. It is traced,
            but not run, to determine how each parameter is used. It may contain collectives such
            as ``pmean``. An axis that is annotated as "layers", "stage" or "experts" always indexes
            stacked matrices. If `model` is omitted, so does an axis that is shared by all arrays
            under a key named "layers", "blocks" or "stacked", and embedding tables and output
            layers are recognized by their conventional names.
        *examples: the remaining arguments of `model`, such as a batch or its abstract shapes.

    Returns:
        A function to pass as `matrix_axes` to `diloco` or `muloco`. It maps a parameter's name and
        shape to ``optax.contrib.MuonDimensionNumbers``, or to None if the parameter uses AdamW.

    Example:
        >>> params = {"gains": jnp.ones((12, 16)), "kernels": jnp.ones((12, 16, 16))}
        >>> def loss(params, x):
        ...     layer = lambda x, w: (jnp.tanh((x * w["gains"][None]) @ w["kernels"]), None)
        ...     return jax.lax.scan(layer, x, params)[0].mean()
        >>> matrix_axes = gossamer.find_matrices(params, loss, jnp.ones((4, 16)))
        >>> matrix_axes("kernels", (12, 16, 16)), matrix_axes("gains", (12, 16))
        (MuonDimensionNumbers(reduction_axis=(1,), output_axis=(2,)), None)
        >>> optimizer = gossamer.diloco(1e-3, matrix_axes=matrix_axes)
    """
    weights = _list_weights(params)
    if model is not None:
        jaxpr = _trace(model, params, examples)
        positions = range(len(jaxpr.in_avals))
        reader = matrix_uses.Reader(jaxpr, positions[: len(weights)], positions[len(weights) :])
        uses = reader.list_uses()
        weights = [weight._replace(use=uses.get(i)) for i, weight in enumerate(weights)]

    guessed, found = _guess_stacking(weights), {}
    output_layers = _find_output_layers(weights)
    for weight in _mark_stacks(weights, guessed):
        of_container = _find_container_axis(weight, weights)
        is_output = weight.use is None and weight.name in output_layers
        hidden = None if is_output else _read_hidden(weight, of_container)
        stacking = guessed.get(weight.name, ())
        if of_container and not (weight.use and weight.use.axes):
            stacking = of_container
        found[weight.name, weight.shape] = hidden and (_find_axes(weight, stacking) or hidden)
    return _as_function(found)


class Doubts:
    """Tells the user of one `diloco`, once, where its default matrices may be wrong."""

    def __init__(self) -> None:
        self._told: set[str] = set()

    def log_roles(self, roles: Mapping[str, Role]) -> None:
        """Logs arrays that get Muon, although their use is unlike a hidden matrix's.

        Such arrays train with Muon too, and any ``exp`` of a result looks like a softmax, so this
        is no warning.
        """
        self._log(
            [f"{name} ({role.value})" for name, role in roles.items()],
            "`diloco` uses Muon for {}, where AdamW is usual: the name does not show what the "
            f"array is. Pass {_REMEDY} to `diloco`. That changes the optimizer state, so restore "
            "an existing run with `gossamer.from_checkpoint` or `Checkpointer`.",
        )

    def log_guesses(self, names: list[str]) -> None:
        """Logs the arrays whose axes are a guess; the guess may well be right."""
        self._log(
            names,
            "`diloco` has guessed the rows and columns of {} from shapes alone, and may "
            f"join layers or experts into one matrix. To be sure, pass {_REMEDY} to `diloco`.",
        )

    def _log(self, names: list[str], template: str) -> None:
        if new := [name for name in names if name not in self._told]:
            more = f" and {len(new) - _MAX_NAMES} more" if new[_MAX_NAMES:] else ""
            user_warnings.log(template.format(one_line(", ".join(new[:_MAX_NAMES])) + more))
            self._told.update(new)


def with_default_axes(
    build: Callable[[muon.MatrixAxes], optax.GradientTransformationExtraArgs],
    matrix_axes: muon.MatrixAxes | None,
    *,
    logs: bool,
) -> optax.GradientTransformationExtraArgs:
    """Returns ``build(matrix_axes)``; for None, it reads the axes from the parameters it is given.

    Args:
        build: a function that returns an optimizer.
        matrix_axes: the user's choice, or None for `read_defaults`.
        logs: whether to log the `Doubts` about the default.
    """
    # NNX and many trainers take the boxes off between `init` and `update`.
    annotated: dict[str, Evidence] = {}
    doubts = Doubts()

    def init(params: Any) -> Any:
        annotated.update(list_annotations(params))
        return build(matrix_axes or read_defaults(params, {})).init(params)

    def update(
        updates: Any,
        state: Any,
        params: Any = None,
        *,
        evidence: Mapping[str, Evidence] | None = None,
        **extra_args: Any,
    ) -> Any:
        # `across_nodes` passes the evidence of the traced step; none while it only surveys.
        is_reported = logs and evidence != {}
        axes = matrix_axes or read_defaults(
            updates, evidence or annotated, doubts if is_reported else None
        )
        return build(axes).update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(init, update)


def list_annotations(params: Any) -> dict[str, Evidence]:
    """Returns the annotations of a tree, by name, for a time when it has lost its boxes."""
    return {x.name: Evidence(x.annotation) for x in _list_weights(params) if x.annotation}


def read_defaults(
    params: Any, evidence: Mapping[str, Evidence], doubts: Doubts | None = None
) -> muon.MatrixAxes:
    """Returns the default of `diloco`. Which arrays get Muon depends on names and shapes alone."""
    weights = []
    for weight in _list_weights(params):
        annotation, use = evidence.get(weight.name, Evidence())
        weights.append(weight._replace(annotation=weight.annotation or annotation, use=use))
    guessed = _guess_stacking(weights)
    output_layers = _find_output_layers(weights)
    found, misplaced, ambiguous = {}, {}, []
    for weight in _mark_stacks(weights, guessed):
        stacking = guessed.get(weight.name)
        guess = None if stacking is None else _read_unstacked(weight, stacking)
        if stacking is None or guess is None or weight.name in output_layers:
            found[weight.name, weight.shape] = None
            continue
        axes = _find_axes(weight, stacking) or guess
        # Muon commutes with transposition only up to rounding, so a right guess stays as it is.
        found[weight.name, weight.shape] = guess if set(axes) == set(guess) else axes
        if role := _find_certain_role(weight):
            misplaced[weight.name] = role
        elif _is_ambiguous(weight, stacking):
            ambiguous.append(weight.name)
    if doubts is not None:
        doubts.log_roles(misplaced)
        doubts.log_guesses(ambiguous)
    return _as_function(found)


def _find_output_layers(weights: list[_Weight]) -> set[str]:
    """Finds the output layers whose names mean something else inside a block, such as "output".

    `muon.hidden_matrix_axes` knows the names that mean an output layer anywhere, such as "head".
    """
    at_the_root = {
        weight.name: match[1]
        for weight in weights
        if len(weight.shape) == 2 and (match := _AT_THE_ROOT.fullmatch(weight.name))
    }
    # An MLP may call any of its layers "linear", so this must be the only one after convolutions.
    is_classifier = len(at_the_root) == 1 and any(len(weight.shape) == 4 for weight in weights)
    names = ("output", "ctc_output", "states", *(_CLASSIFIERS if is_classifier else ()))
    return {name for name, layer in at_the_root.items() if layer in names}


def _find_axes(weight: _Weight, guessed: Collection[int]) -> MuonDimensionNumbers | None:
    """Applies the rule to an array, given a guess of its stacking axes; None if it finds none."""
    if weight.use is not None and weight.use.axes is not None:
        # One einsum over all experts looks like one over all heads, so the trace would join them.
        is_of_experts = weight.is_in_stack or _EXPERTS.search(weight.name.lower())
        stacking = _find_stacking(weight, guessed if is_of_experts else ())
        sides = (tuple(jax.tree.leaves(side)) for side in weight.use.axes)
        # A router has one column for each expert, and nothing else on that side.
        separated = (tuple(x for x in side if x not in stacking) or side for side in sides)
        return MuonDimensionNumbers(*separated)

    stacking = _find_stacking(weight, guessed)
    others = set(range(len(weight.shape))) - stacking
    width, heads = (_find_annotated(weight, pattern) for pattern in (_WIDTH, _HEADS))
    if len(others) == 3 and len(width & others) == 1 and heads & others:
        # In attention, the width is one side wherever it stands.
        rest = tuple(sorted(others - width))
        return MuonDimensionNumbers(*sorted([tuple(width & others), rest], key=max))
    return _read_unstacked(weight, stacking)


def _mark_stacks(weights: list[_Weight], guessed: Mapping[str, set[int]]) -> list[_Weight]:
    """Marks the arrays whose guessed stacking axes are outside the traced matrices of a sibling.

    The first layer of an ensemble, or of a dense mixture of experts, multiplies one input with all
    members. Only the next layer keeps them apart, which attention's output never does with heads.
    """

    def describe(weight: _Weight) -> tuple[str, frozenset[tuple[int, int]]]:
        module = _KERNEL.sub("", weight.name).rpartition("/")[0]
        return module, frozenset((x, weight.shape[x]) for x in guessed.get(weight.name, ()))

    confirmed = {
        describe(x)
        for x in weights
        if x.use
        and x.use.axes
        and set(jax.tree.leaves(x.use.axes)).isdisjoint(guessed.get(x.name, ()))
    }
    return [x._replace(is_in_stack=describe(x) in confirmed) for x in weights]


def _read_hidden(weight: _Weight, of_container: Collection[int]) -> MuonDimensionNumbers | None:
    """Returns a first reading of an array if `find_matrices` gives it to Muon, and else None."""
    if "vocab" in weight.annotation or _TABLE.search(weight.name.lower()):
        return None
    if weight.use is None:
        return _read_unstacked(weight, _find_annotated(weight, _STACKING).union(of_container))
    role, axes, _ = weight.use
    is_hidden = role == Role.HIDDEN and axes and not muon.is_narrow(weight.shape, axes)
    return axes if is_hidden else None


def _find_certain_role(weight: _Weight) -> Role | None:
    """Returns what an array is, if the program uses or annotates it unlike a hidden matrix."""
    if weight.use is not None and weight.use.is_certain:
        return None if weight.use.role == Role.HIDDEN else weight.use.role
    if "vocab" in weight.annotation:
        return Role.TABLE
    layers = _find_annotated(weight, _LAYERS)
    return Role.VECTOR if layers and len(weight.shape) - len(layers) < 2 else None


def _is_ambiguous(weight: _Weight, guessed: Collection[int]) -> bool:
    """Tells whether nothing but its shape says how an array's axes form a matrix."""
    is_traced = weight.use is not None and weight.use.axes is not None
    if is_traced or _find_annotated(weight, _HEADS) or _USUAL_SIDES.search(weight.name.lower()):
        return False
    stacking = _find_stacking(weight, guessed)
    return sum(length > 1 for axis, length in enumerate(weight.shape) if axis not in stacking) > 2


def _find_stacking(weight: _Weight, guessed: Collection[int]) -> set[int]:
    """Returns the annotated stacking axes, and the guessed ones unless layers are annotated."""
    layers = _find_annotated(weight, _LAYERS)
    return _find_annotated(weight, _STACKING).union(layers or guessed)


def _find_annotated(weight: _Weight, pattern: re.Pattern[str]) -> set[int]:
    """Returns the axes whose annotations match a pattern."""
    names = enumerate(weight.annotation[: len(weight.shape)])
    return {axis for axis, name in names if isinstance(name, str) and pattern.fullmatch(name)}


def _guess_stacking(weights: list[_Weight]) -> dict[str, set[int]]:
    """Guesses the stacking axes of all arrays but tables, from names and shapes."""
    shapes = {x.name: x.shape for x in weights if not _TABLE.search(x.name.lower())}
    return stacked_layers.find_stacking_axes(shapes)


def _list_weights(params: Any) -> list[_Weight]:
    return [
        _Weight(trees.join(path), array.shape, annotations.names_of(node))
        for path, node in jax.tree.leaves_with_path(params, is_leaf=annotations.is_box)
        for array in filter(_is_array, jax.tree.leaves(node))
    ]


def _as_function(found: dict[Any, MuonDimensionNumbers | None]) -> muon.MatrixAxes:
    """Returns a lookup in a table whose keys are names and shapes."""

    def matrix_axes(name: str, shape: tuple[int, ...]) -> MuonDimensionNumbers | None:
        without_box = name.rpartition("/")[0]
        for key in (name, tuple(shape)), (without_box, tuple(shape)):
            if key in found:
                return found[key]
        if not shape:  # a Python number
            return None
        raise ValueError(
            "`find_matrices` must be called with the same parameter pytree as the optimizer, but "
            f"it has seen no {name} of shape {shape}. The parameters passed to `find_matrices` "
            f"have names such as {next(iter(found))[0]}."
        )

    return matrix_axes


def _is_array(leaf: Any) -> bool:
    return hasattr(leaf, "shape") and hasattr(leaf, "dtype")


def _trace(model: Callable[..., Any], params: Any, examples: tuple[Any, ...]) -> Any:
    """Returns the jaxpr of a model, whose arguments are the arrays of its weights and examples."""
    leaves, structure = jax.tree.flatten((params, *examples))
    arrays = {position: leaf for position, leaf in enumerate(leaves) if _is_array(leaf)}

    def run(arrays: dict[int, Any]) -> None:
        model(*structure.unflatten(arrays.get(i, leaf) for i, leaf in enumerate(leaves)))

    # A model that was written for `pmap` names its axis, which shows only in JAX's error.
    axis_names: list[str] = []
    while True:
        try:
            return jax.make_jaxpr(run, axis_env=[(name, 1) for name in axis_names])(arrays)
        except NameError as error:
            unbound = _UNBOUND_AXIS.search(str(error))
            if unbound is None or unbound[1] in axis_names:
                raise
            axis_names.append(unbound[1])


def _read_unstacked(weight: _Weight, stacking: Collection[int]) -> MuonDimensionNumbers | None:
    """Reads an array without its stacking axes as `muon.hidden_matrix_axes` does."""
    is_depthwise = "conv" in weight.name.lower() and weight.shape[-2:-1] == (1,)
    if is_depthwise or _VECTOR.search(weight.name.lower()):
        return None
    others = [axis for axis in range(len(weight.shape)) if axis not in stacking]
    axes = muon.hidden_matrix_axes(weight.name, tuple(weight.shape[axis] for axis in others))
    if axes is None:
        return None
    return MuonDimensionNumbers(*(tuple(others[i] for i in jax.tree.leaves(x)) for x in axes))


def _find_container_axis(weight: _Weight, weights: list[_Weight]) -> list[int]:
    """Finds the shortest axis that all arrays in a container of layers share; at most one."""
    stack = _STACK.match(weight.name)
    if not stack or {"layer", "layers"} & set(weight.annotation):
        return []
    shapes = [other.shape for other in weights if other.name.startswith(stack[1])]
    lengths = [set(each) for each in zip(*shapes, strict=False)]
    common = [axis for axis, each in enumerate(lengths) if len(each) == 1]
    return sorted(common, key=shapes[0].__getitem__)[:1]
