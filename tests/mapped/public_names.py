"""Lists the public API: what the stubs name, and what the modules that they name offer."""

import importlib
import inspect
from pathlib import Path

import gossamer

FIELDS = "core", "language", "physics", "speech", "testing", "vision"


def list_modules():
    """Returns the packages that have stubs, and the modules that these list, by name."""
    root, modules = Path(gossamer.__file__).parent, {}
    stubs = [stub for field in FIELDS for stub in root.glob(f"{field}/**/*.pyi")]
    for stub in root / "__init__.pyi", *stubs:
        name = ".".join(["gossamer", *stub.parent.relative_to(root).parts])
        package = importlib.import_module(name)
        listed = [getattr(package, name) for name in package.__all__]
        modules |= {x.__name__: x for x in [package, *listed] if inspect.ismodule(x)}
    return dict(sorted(modules.items()))


def list_names(module):
    """Returns what a package's stub lists, or the public names that a module defines."""
    if Path(module.__file__).with_suffix(".pyi").exists():
        return sorted(module.__all__)
    return sorted(
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "") == module.__name__
    )
