"""Assertions and simulated devices for testing your training code.

The assertions work with any test runner. To use the pytest fixture `simulated_mesh`, add this line
to a test file or to your top-level ``conftest.py``:

    pytest_plugins = ["gossamer.testing.fixtures"]
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
