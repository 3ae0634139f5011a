"""The XLA FFI targets of `calls.cpp`, for JAX programs on a CPU."""

import ctypes
import functools

import jax

from . import library

MULTIPLY = "gossamer_product"
CONVOLUTION = "gossamer_convolution"
DEPTHWISE = "gossamer_depthwise"
ATTENTION = "gossamer_attention"
LAYER_NORM = "gossamer_layer_norm"
LSTM_FORWARD = "gossamer_lstm_forward"
LSTM_BACKWARD = "gossamer_lstm_backward"
SWEEP = "gossamer_sweep"


@functools.cache
def register() -> bool:
    """Registers the native kernels as XLA FFI targets; False if they are missing or refused."""
    if not library.is_built() and jax.default_backend() != "cpu":
        return False  # without the warning of `load`, since an accelerator does not miss them
    # `code` has the kernels for this processor, and `calls` the handlers by which XLA runs them.
    code, calls = library.load(), library.load("calls")
    if code is None or calls is None:
        return False
    use(code)
    handlers = {
        MULTIPLY: calls.run_product,
        CONVOLUTION: calls.run_convolution,
        DEPTHWISE: calls.run_depthwise,
        ATTENTION: calls.run_attention,
        LAYER_NORM: calls.run_layer_norm,
        LSTM_FORWARD: calls.run_lstm_forward,
        LSTM_BACKWARD: calls.run_lstm_backward,
        SWEEP: calls.run_sweep,
    }
    try:
        # Start the CPU backend first: a deferred registration that fails would block its start.
        jax.devices("cpu")
    except RuntimeError:  # JAX is configured without the CPU
        return False
    try:
        for target, handler in handlers.items():
            jax.ffi.register_ffi_target(target, jax.ffi.pycapsule(handler), platform="cpu")
    except RuntimeError as error:
        library.warn_unusable(f"jaxlib refuses it: {error}")
        return False
    return True


def use(code: ctypes.CDLL) -> None:
    """Points the FFI targets at the library of one instruction set."""
    # In the order of the parameters of `use` in calls.cpp.
    functions = code.project, code.lstm_forward, code.lstm_backward, code.attend, code.convolve
    functions += code.convolve_depthwise, code.sweep_spins, code.normalize
    pointers = (ctypes.cast(function, ctypes.c_void_p) for function in functions)
    targets = library.load("calls")
    assert targets is not None
    targets.use(*pointers)
