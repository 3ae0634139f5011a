"""Checks the context of a communicating transform: its replica axis and its devices.

`chain_order` checks its position in the optax chain.

Before `across_nodes` runs an optimizer, it traces it for inspection only, which is called a
"survey". A "skip" is a microbatch that ``optax.MultiSteps`` drops because of its
`should_skip_update_fn`.
"""

import contextlib
import contextvars
from collections.abc import Iterator
from types import FrameType
from typing import Any

import jax
import optax

from ..guards import user_warnings
from . import accumulation, idle_axes
from .chain_order import callers, is_in, log_once
from .chain_order import check_average as check_average

# While `across_nodes` traces an optimizer: its name for the replica axis, and the mesh's.
_ALIAS = contextvars.ContextVar[tuple[str, str] | None]("axis_alias", default=None)
_IS_SURVEY = contextvars.ContextVar("is_survey", default=False)
# Inside `guarded`: the callers of the outermost guard, which may still see non-finite gradients.
_OUTSIDE_GUARD = contextvars.ContextVar[list[FrameType] | None]("outside_guard", default=None)


@contextlib.contextmanager
def axis_alias(axis_name: str, mesh_axis: str) -> Iterator[None]:
    """Lets transforms that were built for `axis_name` exchange over an axis of another name."""
    token = _ALIAS.set((axis_name, mesh_axis))
    try:
        yield
    finally:
        _ALIAS.reset(token)


@contextlib.contextmanager
def _assign(variable: contextvars.ContextVar[Any], value: Any) -> Iterator[None]:
    """Sets a context variable for the duration of a block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def survey() -> contextlib.AbstractContextManager[None]:
    """Marks a trace in which `across_nodes` only inspects an optimizer, without running it."""
    return _assign(_IS_SURVEY, True)


def guarded() -> contextlib.AbstractContextManager[None]:
    """Marks an update whose caller keeps non-finite gradients out of the optimizer's state."""
    return _assign(_OUTSIDE_GUARD, _list_unguarded_callers())


def is_guarded() -> bool:
    """Whether the running update is inside `guarded`."""
    return _OUTSIDE_GUARD.get() is not None


def _list_unguarded_callers() -> list[FrameType]:
    """Returns the stack frames of the callers that may still see non-finite gradients.

    Inside a `guarded` block, these are the frames that were on the stack when the outermost such
    block began. Without one, they are all frames.
    """
    return _OUTSIDE_GUARD.get() or list(callers())


def is_for_nodes() -> bool:
    """Whether `across_nodes` runs or examines the update that is being traced."""
    return are_nodes() or _IS_SURVEY.get()


def announce(axis_name: str | None) -> None:
    """Tells an enclosing ``optax.MultiSteps`` the replica axis; call it in a transform's `init`.

    All replicas then skip a bad microbatch together. If only one did, the others would wait for it
    forever in the transform's collective.
    """
    if axis_name is not None:
        accumulation.share_skips(axis_name, _needs_agreement)


def _needs_agreement(should_skip: accumulation.ShouldSkip) -> bool:
    """Whether replicas need a collective to agree on the decision of `should_skip`.

    `should_skip` is the `should_skip_update_fn` of an ``optax.MultiSteps``.
    """
    # Inside `guarded`, gradients are finite.
    never_skips = should_skip is optax.skip_not_finite and is_guarded()
    # `across_nodes` offers no agreement: there, `_check_skips` rejects a function that may skip.
    return not never_skips and not is_for_nodes()


def _check_skips() -> None:
    """Raises or logs if ``optax.MultiSteps`` could skip an update on only some replicas."""
    # `announce` makes the replicas agree on skips, but only outside `across_nodes`.
    if not accumulation.may_skip_alone(
        _list_unguarded_callers(), counts_agreement=not is_for_nodes()
    ):
        return
    remedy = "Remove `should_skip_update_fn`; non-finite gradients are already ignored."
    if is_for_nodes():
        raise ValueError(
            "`optax.MultiSteps` must not skip updates based on a node's local gradient, because "
            f"the other nodes would wait for the node that skipped. {remedy}"
        )
    log_once(
        "the `init` of this `optax.MultiSteps` has not run, so each replica decides alone whether "
        f"to skip a microbatch. If one does, the others hang waiting for it. {remedy} Or call "
        "`init` on the same object before the first update."
    )


def log_outside_nodes(message: str) -> None:
    """Logs a risk once, unless the optimizer is inside `across_nodes`, which deals with it."""
    if not is_for_nodes():
        log_once(message)


def resolve(axis_name: str) -> str:
    """Returns the mesh axis that `axis_alias` has mapped an axis name to, or the name itself."""
    alias = _ALIAS.get()
    return alias[1] if alias and alias[0] == axis_name else axis_name


def are_nodes() -> bool:
    """Whether the update is traced inside `across_nodes`, where each replica is a node."""
    return _ALIAS.get() is not None


def have_devices(axis_name: str) -> bool:
    """Whether each replica has exactly one device, as under ``pmap`` or a full ``shard_map``.

    False for replicas that ``jax.vmap`` simulates, and for those sharded over several devices.
    """
    mesh = jax.sharding.get_abstract_mesh()
    return axis_name in mesh.manual_axes and set(mesh.manual_axes) == set(mesh.axis_names)


def are_simulated(axis_name: str) -> bool:
    """Whether the replica axis belongs to ``jax.vmap``, so that collectives send nothing."""
    return axis_name not in jax.sharding.get_abstract_mesh().manual_axes


def check(axis_name: str) -> None:
    """Raises if the replica axis is unbound, or if some replicas could skip the communication.

    `optax.apply_if_finite` and `optax.MultiSteps` decide on each replica separately. A replica with
    a bad batch would skip the collective, and the others would wait forever.

    Every communicating transform calls this function while it is traced. The wrappers around the
    transform are found on the call stack.
    """
    try:
        num_replicas = jax.lax.axis_size(axis_name)
    except NameError:
        raise NameError(
            "this optimizer communicates over a named axis of data-parallel replicas, but there is "
            f"no axis {axis_name!r} here. Wrap the training step in "
            "`gossamer.parallelize(step, num_learners)` or `jax.shard_map`. In a `jax.jit` "
            "training script, use `across_nodes` to wrap the optimizer and `per_node` to wrap the "
            "training step. If you already use these wrappers, the axis name passed to the "
            "optimizer must match their `axis_name`."
        ) from None
    if not are_nodes():
        idle_axes.log_idle_axes(axis_name)
    if num_replicas > 1:
        _check_skips()
    if not any(is_in(frame, "apply_if_finite") for frame in callers()):
        return
    remedy = (
        "Wrap only the local optimizer, as in "
        "`optax.chain(all_reduce(), optax.apply_if_finite(optax.sgd(0.1), 5))`. The "
        "communicating transforms already ignore gradients that contain NaN or infinity."
    )
    if axis_name in jax.sharding.get_abstract_mesh().manual_axes:  # The replicas are devices.
        raise ValueError(
            "`optax.apply_if_finite` must not wrap a transform that communicates between replicas: "
            f"if one replica skipped the update, the others would hang waiting for it. {remedy}"
        )
    # Replicas that `jax.vmap` simulates cannot hang, but one that skips falls out of step. Only an
    # `apply_if_finite` outside every guard can see a non-finite gradient, and so skip.
    if num_replicas > 1 and any(is_in(x, "apply_if_finite") for x in _list_unguarded_callers()):
        log_outside_nodes(
            "`optax.apply_if_finite` wraps a transform that communicates between replicas. If one "
            f"replica skips an update, it stays out of step with the others. {remedy}"
        )


def warn_if_averaged(updates: Any) -> None:
    """Warns if a transform has no replica axis, although its gradients span several devices."""
    meshes = (jax.typeof(x).sharding.mesh for x in jax.tree.leaves(updates))
    # Without manual axes, the code is outside `shard_map`, where gradients are already global.
    if any(mesh.size > 1 and not mesh.manual_axes for mesh in meshes):
        user_warnings.warn(
            "with `axis_name=None` nothing is saved in communication: on multiple devices, "
            "`jax.jit` all-reduces the full gradients before this transform sees them. Remove "
            "`axis_name=None` or pass the name of the inter-node mesh axis, then wrap the "
            "optimizer in `gossamer.across_nodes` and the training step in `gossamer.per_node`."
        )
