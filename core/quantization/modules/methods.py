"""Subclasses of a user's modules, which have the same names and can be pickled.

The "float class" is the user's original class, and its subclass is the quantized one. `kind` always
names a class.
"""

import copyreg
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple


class Method(NamedTuple):
    """A method of a float class.

    The module's own class does not tell which: it may be a subclass of the quantized one.
    """

    kind: type
    name: str

    def find(self) -> Any:
        """Returns the unbound method; a library may have patched the class by now."""
        return inspect.getattr_static(self.kind, self.name)

    def bind(self, module: Any) -> Callable[..., Any]:
        """Returns the method as it was written, bound to a module."""
        return self.find().__get__(module, type(module))


Runner = Callable[[Any, Method, tuple[Any, ...], dict[str, Any]], Any]
"""``(module, method, inputs, keywords) -> outputs``"""

_ORIGIN = "_quantized_from"
FOLLOWS_NAMED_POLICY = "_follows_named_policy"  # an attribute of the subclasses of `linen_layers`


def subclass(origin: tuple[Any, ...], namespace: Mapping[str, Any], **options: Any) -> type:
    """Returns a subclass of a user's class.

    Args:
        origin: the cached function that makes it, and its arguments, first the user's class.
        namespace: the body of the class statement.
        **options: its keywords.
    """
    kind = origin[1]
    names = {name: getattr(kind, name) for name in ("__module__", "__qualname__", "__doc__")}
    # The subclass keeps `origin`: pickling repeats that call, and `float_class` reads the class.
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
        can_bind = hasattr(type(method), "__get__") and not isinstance(method, staticmethod)
        if is_callable and can_bind and name not in getattr(kind, "__dataclass_fields__", ()):
            methods[name] = _wrap(Method(kind, name), run)
    return methods


def _wrap(method: Method, run: Runner) -> Callable[..., Any]:
    """Returns a replacement for `method`, with its name and docstring, that calls `run`."""

    @functools.wraps(method.find(), updated=())
    def wrapped(module: Any, /, *inputs: Any, **keywords: Any) -> Any:
        return run(module, method, inputs, keywords)

    return wrapped


@functools.cache
def _make_metaclass(base: type) -> type:
    """Returns a metaclass whose classes are pickled as the call that made them, not by name."""
    metaclass = type(base.__name__, (base,), {})
    copyreg.pickle(metaclass, lambda kind: (vars(kind)[_ORIGIN][0], vars(kind)[_ORIGIN][1:]))
    return metaclass
