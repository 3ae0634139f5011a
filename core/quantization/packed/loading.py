"""Opens the file of a packed model, whichever of the three kinds it is.

A file has either weights for the user's model code (`load_weights`), or those of a model whose own
layers quantize (`packed_layers`), or weights together with their graph (`self_contained`).
"""

import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, overload

from ..files import network_file, packed_file, policy_names
from ..modules import equinox_states
from ..modules.frameworks import ModuleFunction, as_function, find_linen
from ..qat import QuantizedNetwork, find_function
from . import _module_file
from .network import PretrainedNetwork, Report, describe, name_float_convolutions

if TYPE_CHECKING:
    from .self_contained import StandaloneModel


@overload
def load_pretrained(
    path: str | os.PathLike[str], apply: None = None, like: Any = None
) -> "StandaloneModel": ...
@overload
def load_pretrained(
    path: str | os.PathLike[str], apply: object, like: Any = None
) -> PretrainedNetwork: ...
def load_pretrained(
    path: str | os.PathLike[str], apply: Any = None, like: Any = None
) -> PretrainedNetwork:
    """Loads a quantized model from a file.

    The file can come from post-training quantization (`quantize_pretrained` or the
    ``gossamer quantize`` command) or from quantization-aware training (`pack_model`, or
    `speech.save` for the papers' models).

    Args:
        path: the path of the model file.
        apply: the original float function or module. Omit it for a file written by
            ``gossamer quantize``, which includes the computation graph. An NNX or Equinox module is
            copied, and the copy runs in inference mode.
        like: a template for the parameter pytree: the function's float parameters or their shapes.
            It is needed only if the pytree has containers other than dictionaries, lists and
            tuples. For an Equinox module that was saved with state, pass a newly created
            ``equinox.nn.State``.

    Returns:
        A `PretrainedNetwork`, or a `StandaloneModel` if `apply` is omitted.

    Raises:
        ValueError: if the file is corrupt, has an unsupported format, or belongs to a different
            NNX or Equinox model. A Linen module or a function is not compared with the file: like
            Flax's ``apply``, it ignores weights that it does not use.

    Example:
        >>> apply = lambda params, x: x @ params["kernel"]
        >>> params = {"kernel": jax.random.normal(jax.random.key(0), (64, 32))}
        >>> batches = list(jax.random.normal(jax.random.key(1), (10, 32, 64)))
        >>> small = gossamer.quantize_pretrained(apply, params, batches)
        >>> small.save("small.safetensors")
        >>> loaded = gossamer.load_pretrained("small.safetensors", apply)
        >>> loaded.apply(loaded.params, batches[0]).shape
        (32, 32)
    """
    if packed_file.read_format(path) in policy_names.LAYERS_FORMATS:
        from . import packed_layers  # late: only the papers' models quantize in their layers

        return packed_layers.load(path, apply)
    if apply is not None:
        return load_weights(path, apply, like)
    from .self_contained import load_model  # late: most files need no graph and no preprocessing

    return load_model(path)


def load_weights(
    path: str | os.PathLike[str], apply: Callable[..., Any], like: Any = None
) -> PretrainedNetwork:
    """Loads a file of packed weights, and pairs them with the model that they belong to.

    Args:
        path: a file that `PretrainedNetwork.save` or `network_file.save` wrote.
        apply: the model, as a module or as a function ``(params, *inputs)``.
        like: the parameters or their shapes, as a template for the pytree structure; not needed for
            plain dicts, lists and tuples. For a stateful Equinox module, its ``State``.
    """
    if isinstance(apply, type):
        name = apply.__name__
        raise TypeError(f"`apply` must be an instance, got the class {name}. Pass `{name}(...)`.")
    if isinstance(apply, QuantizedNetwork):
        apply = find_function(apply).function
    function = as_function(apply)
    if isinstance(function, ModuleFunction) and (like is None or equinox_states.is_state(like)):
        # An NNX or Equinox module is its own template; `like` can only be an Equinox state here.
        function, params, notes = _module_file.read(path, function.with_state(like))
    else:
        params, notes = network_file.read(path, like)
    # A model trained with `straight_through` may be saved without Linen's outer key "params".
    if find_linen(function) is not None and isinstance(params, Mapping) and "params" not in params:
        params = {"params": params}
    # A file that `network_file.save` wrote has no report, so count the sizes anew.
    if "report" not in notes:
        return describe(function, params)
    report = Report(**notes["report"], float_convolutions=name_float_convolutions(params))
    return PretrainedNetwork(function, params, report)
