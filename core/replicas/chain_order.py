"""Raises if an optax transform follows one that averages parameters, and so distorts the average.

A transform that may well leave the average intact, or only slows it down, gets a log message.

A transform cannot ask optax what surrounds it, so this module reads optax's stack frames and
closures while JAX traces the step. If a version of optax looks different, the check is skipped.

A "rule" is an optax transform that changes the updates. Parameters are averaged by gossip between
neighboring replicas, or by the "outer step" that follows several local steps.
`diagnostics.optional(default)` makes a function return `default` if such an inspection fails.
"""

import dataclasses
import functools
import inspect
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any

import jax
import optax

from ..guards import diagnostics, user_warnings

# The name prefixes of optax's transforms that change the updates. All other transforms pass the
# updates on, set them to zero, project the weights, or run a user's function.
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
# Wrappers that rescale what their inner optimizer returns.
_RESCALING_WRAPPERS = "schedule_free", "mechanize"
ChainedTransform = tuple[
    Callable[..., Any], Any
]  # a transform in a chain: its update function and state


@dataclasses.dataclass(frozen=True)
class Averaging:
    """A kind of parameter averaging, and which later optax transforms it tolerates."""

    # Whether the replicas must end at one point. Gossip only draws them together, so a positive
    # factor on its updates merely changes how fast.
    is_exact: bool
    tolerated: tuple[str, ...]  # name prefixes of later transforms that are logged, not refused


# Centralizing is a projection, which commutes with an average. Clipping does nothing to updates
# below its threshold.
_HARMLESS = "centralize", "adaptive_grad_clip"
GOSSIP = Averaging(is_exact=False, tolerated=(*_HARMLESS, "contrib.reduce_on_plateau"))
OUTER_STEP = Averaging(is_exact=True, tolerated=_HARMLESS)
# `local_steps` without `lean`, whose next outer step makes up for a move that was cut short.
PLAIN_OUTER_STEP = Averaging(is_exact=True, tolerated=(*_HARMLESS, "clip"))


def check_average(params: Any, averaging: Averaging = GOSSIP) -> Any:
    """Returns `params`; raises if they are None, or if a later transform changes their average.

    The check knows only the optax transforms and wrappers that this module names.
    """
    if params is None:
        raise ValueError(
            "`params` must be given to `update`, because this optimizer averages parameters across "
            "replicas. Call `optimizer.update(grads, opt_state, params)`."
        )
    averaged_paths = _list_paths(params)
    # The call stack shows which optax wrappers and chains enclose the running transform.
    for frame in callers():
        for wrapper in _RESCALING_WRAPPERS:
            if is_in(frame, wrapper):
                _check_rescaling(wrapper, averaging)
        for name in _name_later_transforms(frame, averaged_paths):
            _check_later_transform(name, averaging)
    return params


def _check_rescaling(wrapper: str, averaging: Averaging) -> None:
    """Raises or logs if an optax wrapper rescales the updates of the averaging transform."""
    remedy = (
        f"Wrap the inner optimizer instead, as in `local_steps(optax.contrib.{wrapper}(...), 100)`."
    )
    if averaging.is_exact:  # The replicas must end at one point, unlike under gossip.
        raise ValueError(
            f"`optax.contrib.{wrapper}` must not wrap an optimizer with outer steps, because it "
            f"would rescale them, and the replicas would no longer meet. {remedy}"
        )
    # The factor of `schedule_free` is at most 1, and the same on all replicas.
    if wrapper == "mechanize":
        log_once(
            "`optax.contrib.mechanize` rescales the gossip inside it by each replica's own factor. "
            "If the replicas drift apart, wrap only the inner optimizer of `dpsgd`."
        )


def _check_later_transform(name: str, averaging: Averaging) -> None:
    """Raises if the optax transform `name` may not follow the averaging; logs if tolerated."""
    # `MultiSteps` applies the mean of several gossip steps from the same weights, which is one too.
    if name == "MultiSteps" and not averaging.is_exact:
        return
    if not name.startswith(averaging.tolerated):
        raise ValueError(
            "a transform that averages parameters across replicas, such as gossip, must be "
            f"last in an optax chain, got optax.{name} after it. That would "
            f"distort the averaged parameters. {_describe_remedy(name)}"
        )
    log_once(
        f"optax.{name} follows a transform that averages parameters across replicas, so it also "
        f"acts on the averaging, and may slow it down. {_describe_remedy(name)}"
    )


@functools.cache
def log_once(message: str) -> None:
    """Logs a message about an optimizer once, although JAX may trace the optimizer many times."""
    user_warnings.log(message)


def _describe_remedy(name: str) -> str:
    """Returns the advice on where to move the optax transform `name`, for a message."""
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


def is_in(frame: FrameType, transform: str) -> bool:
    """Whether a stack frame runs inside the optax transform of this name."""
    is_nested = frame.f_code.co_qualname.startswith(f"{transform}.<locals>.")
    return is_nested and frame.f_globals.get("__name__", "").startswith("optax.")


@diagnostics.optional(())
def _name_later_transforms(frame: FrameType, averaged: set[Any]) -> Sequence[str]:
    """Names the update-changing transforms after the running one, in a frame's optax chain."""
    names = []
    for later in list_later_transforms(frame):
        names.extend(_find_changing_transforms(*later, frame.f_locals["updates"], averaged))
    return names


def list_later_transforms(frame: FrameType) -> Sequence[ChainedTransform]:
    """Lists the transforms after the running one, if a frame is an optax chain's update."""
    chained, position = _read_chain(frame)
    return chained[position + 1 :]


def is_own_state(node: Any) -> bool:
    """Tells whether a node of an optimizer's state belongs to one of gossamer's transforms."""
    return type(node).__module__.startswith("gossamer.")


def list_earlier_states() -> list[Any]:
    """Lists the states of the transforms that all enclosing chains have run, in that order."""
    states = []
    for frame in reversed(list(callers())):
        chained, position = _read_chain(frame)
        states.extend(state for _, state in chained[:position])
    return states


@diagnostics.optional(((), 0))
def _read_chain(frame: FrameType) -> tuple[Sequence[ChainedTransform], int]:
    """Returns the transforms of the optax chain that a frame runs, and the running one's index.

    Returns no transforms for a frame that is not the update of ``chain`` or ``named_chain``.
    """
    # The strings name local variables of optax's update functions: all transforms, the one that the
    # loop has reached, and their states.
    if is_in(frame, "chain") and frame.f_code.co_name != "init_fn":
        update_fns = frame.f_locals["update_fns"]
        running_fn, states = frame.f_locals["fn"], frame.f_locals["state"]
        return list(zip(update_fns, states, strict=True)), update_fns.index(running_fn)
    if is_in(frame, "named_chain") and frame.f_code.co_name != "init_fn":
        transforms = frame.f_locals["transforms"]
        running_name, states = frame.f_locals["name"], frame.f_locals["state"]
        position = [name for name, _ in transforms].index(running_name)
        return _pair_with_states(transforms, states), position
    return (), 0


def _pair_with_states(transforms: Sequence[tuple[str, Any]], states: Any) -> list[ChainedTransform]:
    """Pairs the update function of each transform in a ``named_chain`` with its state."""
    return [(transform.update, states[name]) for name, transform in transforms]


def _find_changing_transforms(
    update: Any, state: Any, updates: Any, averaged: set[Any]
) -> Iterator[str]:
    """Yields the names of the update-changing optax transforms nested in an update function.

    That of ``chain(clip(1.0), zero_nans(), scale(2.0))`` gives "clip" and "scale". Wrappers such as
    ``chain`` and ``masked`` are searched recursively.

    Args:
        update: the update function, whose closure reveals the transforms that it wraps.
        state: the state that `update` receives.
        updates: a pytree like the updates that it receives.
        averaged: the paths of the averaged weights. Transforms masked off all of them are skipped.
    """
    if isinstance(wrapper := getattr(update, "__self__", None), optax.MultiSteps):
        yield "MultiSteps"
        yield from _find_changing_transforms(
            wrapper.inner_opt.update, state.inner_opt_state, updates, averaged
        )
    if not inspect.isfunction(update) or not update.__module__.startswith("optax."):
        return
    # An update function is defined inside its factory, such as `chain.<locals>.update_fn`, and has
    # the factory's arguments in its closure.
    name, _, _ = update.__qualname__.partition(".")
    closure = inspect.getclosurevars(update).nonlocals
    if name == "masked":
        masked_updates = _apply_mask(closure["mask"], updates)
        touches_averaged = not averaged.isdisjoint(_list_paths(masked_updates))
        if touches_averaged:
            yield from _find_changing_transforms(
                closure["inner"].update, state.inner_state, masked_updates, averaged
            )
    elif (children := _list_wrapped_transforms(name, closure, state, updates)) is not None:
        for child_update, child_state in children:
            yield from _find_changing_transforms(child_update, child_state, updates, averaged)
    elif name.startswith(RULES) and not _is_neutral(name, closure):
        yield f"contrib.{name}" if update.__module__.startswith("optax.contrib.") else name


def _list_wrapped_transforms(
    name: str, closure: Mapping[str, Any], state: Any, updates: Any
) -> list[ChainedTransform] | None:
    """Lists the (update function, state) of each transform directly inside an optax wrapper.

    Returns None if `name` is not one of the wrappers below.

    Args:
        name: the optax function that made the wrapper, such as "chain".
        closure: the variables that the wrapper's update function closes over, by optax's names.
        state: the wrapper's state.
        updates: a pytree like the updates that it receives.
    """
    if name == "with_extra_args_support":
        return [(closure["tx"].update, state)]
    if name == "chain":
        return list(zip(closure["update_fns"], state, strict=True))
    if name == "named_chain":
        return _pair_with_states(closure["transforms"], state)
    if name == "inject_hyperparams":  # which builds its transform anew in every update
        inner = closure["inner_factory"](**closure["other_hps"], **state.hyperparams)
        return [(inner.update, state.inner_state)]
    if name == "partition":  # which masks each transform to the arrays that have its label
        labels = closure["param_labels"]
        labels = labels(updates) if callable(labels) else labels
        children = []
        for group, transform in closure["transforms"].items():
            mask = jax.tree.map(functools.partial(operator.eq, group), labels)
            children.append((optax.masked(transform, mask).update, state.inner_states[group]))
        return children
    if name in _WRAPPERS:
        return [(closure["inner"].update, state if name == "flatten" else state.inner_state)]
    return None


def _is_neutral(name: str, options: Mapping[str, Any]) -> bool:
    """Tells whether the options of a transform make it keep the updates, or freeze the weights."""
    if name == "scale":
        factor = options.get("step_size")
        return isinstance(factor, int | float) and factor in (0, 1)
    period = options.get("k")  # the number of steps that `apply_every` accumulates
    return name == "apply_every" and isinstance(period, int) and period == 1


def _apply_mask(mask: Any, updates: Any) -> Any:
    """Returns the pytree that the transform inside ``optax.masked`` receives."""
    # A mask is a pytree of booleans, or a function that returns one. Test its leaves, since an
    # Equinox module of booleans is callable too.
    leaves = jax.tree.leaves(mask)
    is_function = bool(leaves) and all(map(callable, leaves))
    flags = mask(updates) if is_function else mask
    return jax.tree.map(lambda flag, part: part if flag else optax.MaskedNode(), flags, updates)


def _list_paths(tree: Any) -> set[Any]:
    return {path for path, _ in jax.tree.leaves_with_path(tree)}
