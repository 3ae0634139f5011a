"""Whether release 0.5.0 rounded a model as this one does, which `upgrade_checkpoint` must know.

Only a call shows that, and `upgrade_checkpoint` gets none. So `init` decides by both editions of
the rules. A module of equinox keeps the result in its plan. The variables of linen are plain
arrays, which are recognized by their names and shapes.
"""

import dataclasses
from collections.abc import Collection, Mapping

from .._tracing.editions import Edition
from .._tracing.plan import Decision, Plan, Shape
from .._tracing.survey import Survey
from .._tracing.traced import Traced
from .._tracing.trainable import Recipe

# Whether all modules of linen with these weights agree, of those that this process has initialized.
_OF_LINEN: dict[frozenset[tuple[str, Shape]], bool] = {}


def compare(plan: Plan, traced: Traced, shapes: Mapping[str, Shape]) -> None:
    """Decides for the call of `init` as 0.5.0 did, and notes whether the plan has done the same.

    `shapes` are those of the weights that the policy covers.
    """
    earlier, survey = plan.of_0_5, traced.survey_as_in_0_5()
    earlier.record({key: earlier.propose(*key, survey, key[0]) for key in shapes.items()})
    plan.agrees_with_0_5 = all(
        _are_alike(plan.find(name, shape), earlier.find(name, shape))
        and _count_products(traced.survey, name) == _count_products(survey, name)
        for name, shape in shapes.items()
    )
    if isinstance(plan.kind, type):  # of linen
        weights = frozenset(shapes.items())
        _OF_LINEN[weights] = _OF_LINEN.get(weights, True) and plan.agrees_with_0_5


def is_known_for_linen(shapes: Mapping[str, Shape], rounded: Collection[str]) -> bool:
    """Tells whether the weights of a training state are known to be rounded as by 0.5.0.

    Args:
        shapes: of all its arrays, by path; the variables may lie anywhere in it.
        rounded: the paths of those that its checkpoint has rounded.
    """
    recognized: set[str] = set()
    for weights, agrees in _OF_LINEN.items():
        copies = [_find_copies(name, shape, shapes) for name, shape in weights]
        if all(copies):
            if not agrees:
                return False
            # By name alone: an optimizer may keep arrays of other shapes for a weight.
            recognized.update(x for x in rounded for name, _ in weights if _is_path_of(name, x))
    return recognized >= set(rounded)


def _find_copies(name: str, shape: Shape, shapes: Mapping[str, Shape]) -> list[str]:
    """Lists the arrays that may be a weight; replicas give it further leading axes."""
    return [x for x in shapes if shapes[x][-len(shape) :] == shape and _is_path_of(name, x)]


def _is_path_of(name: str, path: str) -> bool:
    """Tells whether a path ends in a weight's name, with or without flax's box and "params"."""
    ending = name.removeprefix("params")
    return f"/{path}".endswith((ending, f"{ending}/value"))


def _are_alike(decision: Decision | None, earlier: Decision | None) -> bool:
    if isinstance(decision, Recipe):
        return dataclasses.replace(decision, edition=Edition.V0_5) == earlier
    # Without a decision, a later call may yet round the weight.
    return isinstance(decision, str) and isinstance(earlier, str)


def _count_products(survey: Survey, name: str) -> int:
    return sum(use.axes is not None for use in survey.uses.get(name, ()))
