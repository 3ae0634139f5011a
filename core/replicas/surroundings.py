"""Checks the context of a gossip transform: its axis, its devices, and the rest of the chain.

Some combinations are silently wrong, or hang all learners; they are detected from the call stack
while JAX traces the program.
"""

import contextlib
import contextvars
import functools
import inspect
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any

import jax
import optax

from ..guards import user_warnings
from ..programs import collective_order

# How the names of optax's transforms begin that change the updates. The others pass them on, set
# them to zero, project the weights, or run a function of the user's.
RULES = (
    *("scale", "add_", "clip", "trace", "ema", "normalize", "centralize", "adaptive_grad_clip"),
    *("reduce_on_plateau", "apply_every", "differentially_private_aggregate"),
    *("lookahead", "mechanize", "sam", "schedule_free", "dadapt_adamw", "momo", "prodigy"),
    "optimistic_adam",
)
# Wrappers that pass on what their `inner` transform returns. All but `flatten` nest its state.
_WRAPPERS = (
    *("apply_if_finite", "conditionally_mask", "conditionally_transform"),
    *("flatten", "split_real_and_imaginary"),
)
# Wrappers that rescale what their inner optimizer returns. Around `diloco`, they leave most of the
# distance between the replicas in place.
_RESCALING_WRAPPERS = "schedule_free", "mechanize"
Link = tuple[Callable[..., Any], Any]  # of a chain: an update function and its state
# While `across_nodes` traces an optimizer: its name for the axis of learners, and the mesh's.
_ALIAS = contextvars.ContextVar[tuple[str, str] | None]("axis_alias", default=None)


@contextlib.contextmanager
def axis_alias(axis_name: str, mesh_axis: str) -> Iterator[None]:
    """Lets transforms that were built for `axis_name` exchange over an axis of another name."""
    token = _ALIAS.set((axis_name, mesh_axis))
    try:
        yield
    finally:
        _ALIAS.reset(token)


def resolve(axis_name: str) -> str:
    """Returns the name by which JAX knows a transform's axis of learners, see `axis_alias`."""
    alias = _ALIAS.get()
    return alias[1] if alias and alias[0] == axis_name else axis_name


def are_nodes() -> bool:
    """Whether the learners are the nodes of `across_nodes`."""
    return _ALIAS.get() is not None


def have_devices(axis_name: str) -> bool:
    """Whether each learner has a device of its own, and all of its arrays on that one.

    Simulated learners, of ``jax.vmap``, have not.
    """
    mesh = jax.sharding.get_abstract_mesh()
    return axis_name in mesh.manual_axes and set(mesh.manual_axes) == set(mesh.axis_names)


def are_simulated(axis_name: str) -> bool:
    """Whether the learners are those of ``jax.vmap``, which send nothing."""
    return axis_name not in jax.sharding.get_abstract_mesh().manual_axes


def check(axis_name: str) -> None:
    """Refuses an exchange without other learners, or one that some of them may skip.

    `optax.apply_if_finite` asks each learner for itself: one that has a bad batch skips what is
    inside, for which the others wait for ever.

    Every transform comes here, so this also turns off a cache that would disorder its messages.
    """
    try:
        jax.lax.axis_size(axis_name)
    except NameError:
        raise NameError(
            "this optimizer communicates over a named axis of data-parallel replicas (learners), "
            f"but there is no axis of learners {axis_name!r} here: run the step by wrapping it in "
            "`gossamer.parallelize(step, num_learners)` or `jax.shard_map`. In a `jax.jit` "
            "training script, use `across_nodes` to wrap the optimizer and `per_node` to wrap the "
            "training step. If you already use these wrappers, the axis name passed to the "
            "optimizer must match their `axis_name`."
        ) from None
    mesh = jax.sharding.get_abstract_mesh()
    collective_order.disable_unsafe_cache(mesh)
    on_devices = axis_name in mesh.manual_axes
    if on_devices and any(_is_in(frame, "apply_if_finite") for frame in callers()):
        raise ValueError(
            "`optax.apply_if_finite` must not wrap a transform that communicates between replicas: "
            "if one replica skipped the update, the others would hang waiting for it. Put it "
            "around the optimizer alone, as in "
            "`optax.chain(all_reduce(), optax.apply_if_finite(optax.sgd(0.1), 5))`. The "
            "communicating transforms already ignore gradients that contain NaN or infinity."
        )


def warn_if_averaged(updates: Any) -> None:
    """Warns a transform without an axis of learners whose gradients come from several devices."""
    meshes = (jax.typeof(x).sharding.mesh for x in jax.tree.leaves(updates))
    if any(mesh.size > 1 and not mesh.manual_axes for mesh in meshes):
        user_warnings.warn(
            "with `axis_name=None` nothing is saved in communication: on multiple devices, "
            "`jax.jit` all-reduces the full gradients before this transform sees them. Remove "
            "`axis_name=None` or pass the name of the inter-node mesh axis, then wrap the "
            "optimizer in `gossamer.across_nodes` and the training step in `gossamer.per_node`."
        )


def check_average(params: Any) -> Any:
    """The weights to average; refuses None, and a later transform that changes the average.

    The check is partial: it knows the chains, wrappers and rules of optax that are named here.
    """
    if params is None:
        raise ValueError(
            "`params` must be given to `update`, because this optimizer averages parameters across "
            "replicas. Call `optimizer.update(grads, opt_state, params)`."
        )
    averaged = _list_paths(params)
    for frame in callers():
        for wrapper in _RESCALING_WRAPPERS:
            if _is_in(frame, wrapper):
                raise ValueError(
                    f"`optax.contrib.{wrapper}` must not wrap a transform that averages parameters "
                    "across replicas, because it would rescale the averaging. Wrap the inner "
                    f"optimizer instead, as in `local_steps(optax.contrib.{wrapper}(...), 100)`."
                )
        for update, state in list_later_links(frame):
            if name := _find_rule(update, state, frame.f_locals["updates"], averaged):
                raise ValueError(
                    "a transform that averages parameters across replicas, such as gossip, must be "
                    f"the last link of an optax chain, got optax.{name} after it. That would "
                    f"distort the averaged parameters. {_describe_remedy(name)}"
                )
    return params


def _describe_remedy(name: str) -> str:
    if name == "contrib.reduce_on_plateau":  # Before Adam or Muon, its factor would have no effect.
        return (
            "Take it out of the chain, and scale the learning rate by its `state.scale` through "
            "`optax.inject_hyperparams`, as docs/real_steps.md shows."
        )
    if name in ("MultiSteps", "apply_every"):
        return "To accumulate gradients, wrap the whole chain in `optax.MultiSteps` instead."
    return (
        f"Move optax.{name} before the averaging transform, or into the inner optimizer of "
        "`local_steps` or `dpsgd` if it must act on the optimizer's updates."
    )


def callers() -> Iterator[FrameType]:
    """Yields the frames of the call stack, the innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_in(frame: FrameType, transform: str) -> bool:
    """Whether a stack frame runs inside the optax transform of this name."""
    is_nested = frame.f_code.co_qualname.startswith(f"{transform}.<locals>.")
    return is_nested and frame.f_globals.get("__name__", "").startswith("optax.")


def list_later_links(frame: FrameType) -> list[Link]:
    """Lists the links after the running one, if a frame is the update of a chain of optax."""
    if _is_in(frame, "chain") and "updates" in frame.f_locals:
        updates, running, states = (frame.f_locals[x] for x in ("update_fns", "fn", "state"))
        return list(zip(updates, states, strict=True))[updates.index(running) + 1 :]
    if _is_in(frame, "named_chain") and "updates" in frame.f_locals:
        transforms, running, states = (frame.f_locals[x] for x in ("transforms", "name", "state"))
        position = [name for name, _ in transforms].index(running)
        return _name_links(transforms[position + 1 :], states)
    return []


def _name_links(transforms: Sequence[tuple[str, Any]], states: Any) -> list[Link]:
    return [(transform.update, states[name]) for name, transform in transforms]


def _find_rule(update: Any, state: Any, updates: Any, averaged: set[Any]) -> str | None:
    """Finds a transform of optax that changes the updates inside an update function.

    Args:
        update: the function.
        state: its state.
        updates: a tree like those that it takes.
        averaged: the paths of the weights that gossip averages; masks may keep a rule off them.

    Returns:
        The name of the transform, or None.
    """
    if isinstance(getattr(update, "__self__", None), optax.MultiSteps):
        return "MultiSteps"
    if not inspect.isfunction(update) or not update.__module__.startswith("optax."):
        return None
    name, _, _ = update.__qualname__.partition(".")
    inside = inspect.getclosurevars(update).nonlocals
    if name == "with_extra_args_support":
        links = [(inside["tx"].update, state)]
    elif name == "chain":
        links = list(zip(inside["update_fns"], state, strict=True))
    elif name == "named_chain":
        links = _name_links(inside["transforms"], state)
    elif name == "inject_hyperparams":  # which builds its transform anew in every update
        inner = inside["inner_factory"](**inside["other_hps"], **state.hyperparams)
        links = [(inner.update, state.inner_state)]
    elif name == "masked":
        updates = _apply_mask(inside["mask"], updates)
        is_harmless = averaged.isdisjoint(_list_paths(updates))
        links = [] if is_harmless else [(inside["inner"].update, state.inner_state)]
    elif name == "partition":
        labels = inside["param_labels"]
        labels = labels(updates) if callable(labels) else labels
        links = []
        for group, transform in inside["transforms"].items():
            mask = jax.tree.map(functools.partial(operator.eq, group), labels)
            links.append((optax.masked(transform, mask).update, state.inner_states[group]))
    elif name in _WRAPPERS:
        links = [(inside["inner"].update, state if name == "flatten" else state.inner_state)]
    elif not name.startswith(RULES) or _is_neutral(name, inside):
        return None
    else:
        return f"contrib.{name}" if update.__module__.startswith("optax.contrib.") else name
    return next(filter(None, (_find_rule(*link, updates, averaged) for link in links)), None)


def _is_neutral(name: str, options: Mapping[str, Any]) -> bool:
    """Tells whether the options of a transform make it keep the updates, or freeze the weights."""
    if name == "scale":
        factor = options.get("step_size")
        return isinstance(factor, int | float) and factor in (0, 1)
    period = options.get("k")
    return name == "apply_every" and isinstance(period, int) and period == 1


def _apply_mask(mask: Any, updates: Any) -> Any:
    """Returns what the transform inside ``optax.masked`` gets of a tree."""
    # A mask that is a module of equinox can be called too, but its leaves cannot.
    leaves = jax.tree.leaves(mask)
    flags = mask(updates) if leaves and all(map(callable, leaves)) else mask
    return jax.tree.map(lambda flag, part: part if flag else optax.MaskedNode(), flags, updates)


def _list_paths(tree: Any) -> set[Any]:
    return {path for path, _ in jax.tree.leaves_with_path(tree)}
