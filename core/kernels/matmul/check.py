"""Tries a kernel on the user's device before a program relies on it.

The kernels of GPUs and TPUs were written without such a device. So each shape of a product first
runs on made-up numbers, by the kernel and by XLA. The first failure ends the use of the kernel.
"""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import numpy as np
import scipy.linalg

from ...guards import user_warnings
from .operands import Format, Operands, Product
from .smoothing import SwitchedSmoothing

_TOLERANCE = 1e-6  # relative: the sums are equal, and three products with scales are rounded


class DeviceCheck:
    """Remembers for which shapes a kernel has given the results of the plain path on a device."""

    def __init__(self, kernel: Product, plain: Product, device: Any):
        self._kernel, self._plain, self._device = kernel, plain, device
        self._passed: set[tuple[Operands, Format]] = set()
        self._has_failed = False

    def passes(self, shapes: Operands, format: Format) -> bool:
        """Tells whether the kernel may serve operands of these shapes; its first failure warns."""
        if self._has_failed or (shapes, format) in self._passed:
            return not self._has_failed
        # The caller is compiling. Another thread is free of its traces, meshes and other contexts.
        with ThreadPoolExecutor(1) as thread:
            flaw = thread.submit(self._find_flaw, shapes, format).result()
        if flaw is None:
            self._passed.add((shapes, format))
            return True
        self._has_failed = True
        (_, rows, inputs), outputs = shapes.x.shape, shapes.scale.shape[-1]
        user_warnings.warn(
            "gossamer's quantized matmul kernel failed its self-test on "
            f"{self._device.device_kind} with jax {jax.__version__}, for shapes [{rows}, {inputs}] "
            f"x [{inputs}, {outputs}] in {format.bits} bits: {flaw}. Falling back to XLA, which is "
            "correct but slower. Please report this. Set GOSSAMER_PALLAS=0 to skip the kernel and "
            "its self-test."
        )
        return False

    def _find_flaw(self, shapes: Operands, format: Format) -> str | None:
        try:
            operands = jax.device_put(make_up_operands(shapes, format), self._device)
            actual, expected = (
                np.asarray(jax.jit(product, static_argnums=1)(operands, format))
                for product in (self._kernel, self._plain)
            )
        except Exception as error:  # Importing, compiling and running fail in many classes.
            return f"it does not compile or run ({type(error).__name__}: {str(error)[:300]})"
        wrong = np.count_nonzero(~np.isclose(actual, expected, rtol=_TOLERANCE, atol=0))
        return f"{wrong} of {expected.size} results differ from XLA's" if wrong else None


def make_up_operands(shapes: Operands, format: Format) -> Operands:
    """Draws NumPy operands whose rows get the same codes in every order of summation."""
    random = np.random.default_rng(0)

    def powers_of_two(*shape: int) -> np.ndarray:
        return 2.0 ** random.integers(-2, 3, shape)

    # Start from the rotated rows, which keep away from ties, and undo the rest without rounding.
    matrices, rows, _ = shape = shapes.x.shape
    rotated = random.integers(-126, 127, shape) + random.choice([-0.25, 0.25], shape)
    # One element of each row is 127, which makes the row's scale a power of two.
    np.put_along_axis(rotated, random.integers(shape[-1], size=(matrices, rows, 1)), 127, -1)
    rotated *= powers_of_two(matrices, rows, 1)
    inverse = scipy.linalg.hadamard(format.rotation) / format.rotation
    x = (rotated.reshape(-1, format.rotation) @ inverse).reshape(shape)
    smoothing = steps = None
    if shapes.smoothing is not None:
        smoothing = factors = powers_of_two(matrices, shape[-1]).astype(np.float32)
        if isinstance(shapes.smoothing, SwitchedSmoothing):
            is_rotated = np.arange(1, matrices + 1, dtype=np.int32)[:, None] % 2
            smoothing = SwitchedSmoothing(factors, is_rotated)  # pyright: ignore[reportArgumentType]
            x = np.where(is_rotated[..., None], x, rotated)
        x /= factors[:, None]
    stack, picks = matrices, None
    if shapes.picks is not None:  # two matrices stand for a stack, which may fill the device
        stack, picks = 2, np.arange(1, matrices + 1, dtype=np.int32) % 2
    if shapes.steps is not None:
        steps = random.integers(-15, 16, (stack, *shapes.steps.shape[1:]), np.int8)
    lines = random.integers(0, 256, (stack, *shapes.lines.shape[1:]), np.uint8)
    scale = random.uniform(0.5, 2, shapes.scale.shape).astype(np.float32)
    arrays: list[Any] = [x.astype(np.float32), lines, steps, scale, smoothing, picks]
    return Operands(*arrays)
