"""The loop of a search, which on an accelerator tests for its end only every few steps.

The host decides whether a loop of unknown length goes on, so it waits for the device at each test.
Between two tests it launches the kernels of several steps without waiting.
"""

from collections.abc import Callable
from typing import Any

from ...core.jax_tools import accelerators, varying

_ACCELERATOR_STEPS = 8


def steps_per_test() -> int:
    """The number of steps that `repeat_while` takes at a time."""
    return 1 if accelerators.find_platform() == "cpu" else _ACCELERATOR_STEPS


def repeat_while[State](
    condition: Callable[[State], Any], step: Callable[[State], State], state: State
) -> State:
    """A while loop that may take a few steps too many, which must not change its results."""
    steps = steps_per_test()

    def take_steps(state: State) -> State:
        return varying.scan(lambda state, _: (step(state), None), state, length=steps)[0]

    return varying.while_loop(condition, step if steps == 1 else take_steps, state)
