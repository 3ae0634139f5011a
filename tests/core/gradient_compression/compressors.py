"""Every compressor that the package lists, so that a new one is tested without further edits."""

import inspect

from gossamer.core import gradient_compression as package


def builds_compressor(name):
    function = getattr(package, name)
    is_own_name = inspect.isfunction(function) and function.__name__ == name  # and no alias
    return is_own_name and inspect.signature(function).return_annotation is package.Compressor


LISTED = {name: getattr(package, name)() for name in package.__all__ if builds_compressor(name)}
LISTED["signs"] = LISTED.pop("sign_compressor")  # the name of its cases
