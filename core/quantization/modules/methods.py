"""Subclasses of a user's modules, whose methods run by way of another function."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

Runner = Callable[[Callable[..., Any], Any, tuple[Any, ...], dict[str, Any]], Any]
"""``(method, module, inputs, keywords) -> outputs``"""

_MARK = "_runs_quantized"


@functools.cache
def intercept(kind: type, base: type, run: Runner, **options: Any) -> type:
    """Returns a subclass of `kind` whose `__call__` and public methods go through `run`.

    The methods of `base`, the library's class of all modules, stay as they are. `options` are
    keywords of the class statement.
    """
    if hasattr(kind, _MARK):
        return kind
    namespace: dict[str, Any] = {"__module__": kind.__module__, _MARK: True}
    for name in dir(kind):
        method = inspect.getattr_static(kind, name)
        method = getattr(method, "method", method)  # equinox keeps it in a descriptor
        is_own = name == "__call__" or not (name.startswith("_") or hasattr(base, name))
        if is_own and inspect.isfunction(method):
            namespace[name] = _wrap(method, run)
    # By the library's metaclass, as a class statement would make it.
    return type(kind)(kind.__name__, (kind,), namespace, **options)


def _wrap(method: Callable[..., Any], run: Runner) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapped(module: Any, /, *inputs: Any, **keywords: Any) -> Any:
        return run(method, module, inputs, keywords)

    return wrapped
