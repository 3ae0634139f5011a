"""Subclasses of a user's modules, which have the same names and can be pickled."""

import copyreg
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

Runner = Callable[[Any, str, tuple[Any, ...], dict[str, Any]], Any]
"""``(module, name of the method, inputs, keywords) -> outputs``"""

_ORIGIN = "_quantized_from"


def subclass(origin: tuple[Any, ...], namespace: Mapping[str, Any], **options: Any) -> type:
    """Returns a subclass of a user's class.

    Args:
        origin: the cached function that makes it, and its arguments, first the user's class.
        namespace: the body of the class statement.
        **options: its keywords.
    """
    kind = origin[1]
    names = {name: getattr(kind, name) for name in ("__module__", "__qualname__", "__doc__")}
    body = {**names, _ORIGIN: origin, **namespace}
    return _make_metaclass(type(kind))(kind.__name__, (kind,), body, **options)


def float_class(module: Any) -> type:
    """Returns the class that a module has without quantization."""
    origin = vars(type(module)).get(_ORIGIN)
    return origin[1] if origin else type(module)


def intercept(kind: type, base: type, run: Runner) -> dict[str, Any]:
    """Returns methods that override those of a class, and go through `run`.

    Those of `base`, the library's class of all modules, are left out, as are operators.
    """
    methods = {}
    for name in dir(kind):
        if name != "__call__" and (name.startswith("__") or hasattr(base, name)):
            continue
        method = inspect.getattr_static(kind, name)
        # Decorators such as `nnx.jit` give objects that bind as functions do.
        is_callable = callable(method) or isinstance(method, functools.partialmethod)
        binds = hasattr(type(method), "__get__") and not isinstance(method, staticmethod)
        if is_callable and binds and name not in getattr(kind, "__dataclass_fields__", ()):
            methods[name] = _wrap(name, method, run)
    return methods


def _wrap(name: str, method: Any, run: Runner) -> Callable[..., Any]:
    @functools.wraps(method, updated=())
    def wrapped(module: Any, /, *inputs: Any, **keywords: Any) -> Any:
        return run(module, name, inputs, keywords)

    return wrapped


@functools.cache
def _make_metaclass(base: type) -> type:
    """Returns a metaclass whose classes are pickled as the call that made them, not by name."""
    metaclass = type(base.__name__, (base,), {})
    copyreg.pickle(metaclass, lambda kind: (vars(kind)[_ORIGIN][0], vars(kind)[_ORIGIN][1:]))
    return metaclass
