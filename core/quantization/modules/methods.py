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
    """A reference to a method as the user wrote it: the float class `kind`, and the method's name.

    The class is stored because ``type(module)`` is the quantized subclass, or a subclass of that.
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
    """Creates a subclass of a user's class, with the same name, module and docstring.

    Pickle cannot find such a class by its name, so it repeats the call that created it.

    Args:
        origin: that call, as ``(factory, user_class, *other_arguments)``. The factory is cached,
            so that repeating the call returns the same subclass.
        namespace: the subclass's methods and attributes.
        **options: the keywords of a class statement, which ``__init_subclass__`` receives.
    """
    _factory, kind, *_ = origin
    names = {name: getattr(kind, name) for name in ("__module__", "__qualname__", "__doc__")}
    body = {**names, _ORIGIN: origin, **namespace}
    metaclass = _make_metaclass(type(kind))
    return metaclass(kind.__name__, (kind,), body, **options)


def float_class(module: Any) -> type:
    """Returns the class that a module has without quantization."""
    # `vars` skips inherited attributes, so only a class that `subclass` created has an origin.
    origin = vars(type(module)).get(_ORIGIN)
    if not origin:
        return type(module)
    _factory, kind, *_ = origin
    return kind


def intercept(kind: type, base: type, run: Runner) -> dict[str, Any]:
    """Returns, by name, overrides of the methods of `kind` that forward each call to `run`.

    They cover ``__call__`` and the user's own methods, such as ``encode``. They leave out other
    dunder methods, static methods, dataclass fields, and the names that the framework's class
    `base` defines, such as ``nnx.Module``.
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

    def reduce_class(kind: Any) -> tuple[Any, tuple[Any, ...]]:
        factory, *arguments = vars(kind)[_ORIGIN]  # stored by `subclass`
        return factory, tuple(arguments)

    # `copyreg` registers by the type of the pickled object, which for a class is its metaclass.
    metaclass = type(base.__name__, (base,), {})
    copyreg.pickle(metaclass, reduce_class)
    return metaclass
