"""Keeps a jitted function compiled when eager code calls it with weights."""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Literal

from . import activations
from .cpu_rewrites.planner import Planner, make_planner
from .operands import Concatenation, Dropout, WeightView, list_views
from .products import Rounding, Use
from .reader.interpreter import Reader
from .reader.tracker import Tracker
from .reader.weight_table import WeightTable
from .stored import Stored, input_clips
from .views import Pick, View


def make_reader(weights: WeightTable, planner: Planner | None = None) -> Reader:
    """Returns a reader of weights that carry the quantizers and clips of their inputs."""

    def rounding(use: Use, weight: Stored) -> Rounding:
        site = activations.Site(weight.site, weight.activation, weight.site)
        clips = {site.name: input_clips(weight)}
        return site.quantizer, activations.clips_of(site, clips, weight.layout, use)

    return Reader(Tracker(weights, rounding), planner)


def find_jitted(program: Any, operands: Sequence[Any]) -> Any:
    """Returns the jaxpr of a user's jitted function, if a program only calls that; else None."""
    if len(program.eqns) != 1 or (equation := program.eqns[0]).primitive.name != "jit":
        return None
    # Most of `jax.numpy` is jitted too, and would be compiled anew for the weight of each layer.
    is_of_user = len(list_views(operands)) > 1
    return equation.params["jaxpr"] if is_of_user and equation.outvars == program.outvars else None


def evaluate(program: Any, operands: Sequence[Any], stored: Mapping[str, Stored]) -> list[Any]:
    """Returns the outputs of one operation, which are arrays or weights as its operands are."""
    if (jitted := find_jitted(program, operands)) is None:
        return make_reader(WeightTable(stored)).evaluate(program, operands)
    values = dict(zip(program.invars, operands, strict=True))
    given = [x.val if isinstance(x, Literal) else values[x] for x in program.eqns[0].invars]
    needed = {x.name: stored[x.name] for x in list_views(given) if x.name in stored}
    return [*map(_unbox, _run(jitted, [*map(_box, given)], needed))]


@functools.partial(jax.jit, static_argnums=0)
def _run(closed: Any, operands: list[Any], stored: dict[str, Stored]) -> list[Any]:
    reader = make_reader(WeightTable(stored), make_planner())
    outputs = reader.evaluate(closed, [*map(_unbox, operands)])
    return [*map(_box, outputs)]


class _Description(NamedTuple):
    """All of a `WeightView` but its arrays, in a form that `jax.jit` can hash."""

    name: str
    like: Any
    is_frozen: bool
    dropout: Dropout | None
    offsets: tuple[bytes, ...]  # for each axis, as int64
    start: int
    picks: tuple[Pick, ...]  # without their indices


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _BoxedView:
    """A `WeightView` as a pytree, to pass `jax.jit`."""

    floats: jax.Array | None
    gradient_source: jax.Array | None
    indices: list[jax.Array]  # of its picks
    description: _Description = dataclasses.field(metadata={"static": True})


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _BoxedConcatenation:
    """A `Concatenation` as a pytree, to pass `jax.jit`."""

    parts: list[Any]
    axis: int = dataclasses.field(metadata={"static": True})
    like: Any = dataclasses.field(metadata={"static": True})


def _box(value: Any) -> Any:
    """Turns a weight into a pytree; an array stays as it is."""
    if isinstance(value, Concatenation):
        return _BoxedConcatenation([*map(_box, value.parts)], value.axis, value.like)
    if not isinstance(value, WeightView):
        return value
    description = _Description(
        name=value.name,
        like=value.like,
        is_frozen=value.is_frozen,
        dropout=value.dropout,
        offsets=tuple(axis.astype(np.int64).tobytes() for axis in value.view.offsets),
        start=value.view.start,
        picks=tuple(pick._replace(indices=None) for pick in value.view.picks),  # pyright: ignore[reportArgumentType]
    )
    indices = [pick.indices for pick in value.view.picks]
    return _BoxedView(value.floats, value.gradient_source, indices, description)


def _unbox(value: Any) -> Any:
    """Undoes `_box`."""
    if isinstance(value, _BoxedConcatenation):
        return Concatenation(tuple(map(_unbox, value.parts)), value.axis, value.like)
    if not isinstance(value, _BoxedView):
        return value
    described = value.description
    offsets = tuple(np.frombuffer(axis, np.int64) for axis in described.offsets)
    pairs = zip(described.picks, value.indices, strict=True)
    picks = tuple(pick._replace(indices=indices) for pick, indices in pairs)
    view = View(offsets, described.start, picks)
    return WeightView(
        described.name,
        view,
        described.like,
        value.floats,
        described.is_frozen,
        value.gradient_source,
        described.dropout,
    )
