"""The XLA FFI targets of `calls.cpp`, for JAX programs on a CPU.

Two shared libraries are involved. The kernels are compiled once per SIMD instruction set, and
`library.load()` returns the best build for this processor. `library.load("calls")` returns the FFI
handlers, which call the kernels through function pointers.
"""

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
    """Registers the native kernels as XLA FFI targets; False if they are missing or rejected."""
    if not library.is_built() and jax.default_backend() != "cpu":
        return False  # without the warning of `load`, since an accelerator does not need them
    kernels, handler_library = library.load(), library.load("calls")
    if kernels is None or handler_library is None:
        return False
    use(kernels)
    handlers = {
        MULTIPLY: handler_library.run_product,
        CONVOLUTION: handler_library.run_convolution,
        DEPTHWISE: handler_library.run_depthwise,
        ATTENTION: handler_library.run_attention,
        LAYER_NORM: handler_library.run_layer_norm,
        LSTM_FORWARD: handler_library.run_lstm_forward,
        LSTM_BACKWARD: handler_library.run_lstm_backward,
        SWEEP: handler_library.run_sweep,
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
