"""What `calls.cpp` offers to JAX programs on a CPU."""

import ctypes
import functools

import jax

from . import library

MULTIPLY = "gossamer_product"
LSTM_FORWARD = "gossamer_lstm_forward"
LSTM_BACKWARD = "gossamer_lstm_backward"


@functools.cache
def register() -> bool:
    """Makes the machine code known to XLA; False where there is none."""
    code, calls = library.load(), library.load("calls")
    if code is None or calls is None:
        return False
    use(code)
    for target, handler in (
        (MULTIPLY, calls.run_product),
        (LSTM_FORWARD, calls.run_lstm_forward),
        (LSTM_BACKWARD, calls.run_lstm_backward),
    ):
        jax.ffi.register_ffi_target(target, jax.ffi.pycapsule(handler), platform="cpu")
    return True


def use(code: ctypes.CDLL) -> None:
    """Directs the calls to a library of one set of instructions."""
    functions = code.project, code.lstm_forward, code.lstm_backward
    pointers = (ctypes.cast(function, ctypes.c_void_p) for function in functions)
    targets = library.load("calls")
    assert targets is not None
    targets.use(*pointers)
