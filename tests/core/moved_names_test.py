"""Old paths of modules: the same module, and one warning where a program imports it."""

import importlib
import sys
import warnings

import pytest

from gossamer.core import moved_names


@pytest.fixture
def forget():
    """Lets a test import an old path as if for the first time."""
    for old in [*moved_names.MOVED, *moved_names.PACKAGES]:
        sys.modules.pop(f"gossamer.{old}", None)


def test_an_old_path_gives_the_module_and_warns_at_its_line(forget):
    module = importlib.import_module("gossamer.core.gossip.topology")
    with pytest.warns(DeprecationWarning, match="has moved to") as caught:
        import gossamer.core.topology as old
    assert old is module
    assert old.__spec__.name == "gossamer.core.gossip.topology"
    assert caught[0].filename == __file__


def test_modules_of_a_folder_that_is_gone_are_found(forget):
    with pytest.warns(DeprecationWarning, match="has moved"):
        from gossamer.physics.interactions import conventions
    assert conventions.SpinModel.__module__ == "gossamer.physics.spins.model.model"


def test_no_old_path_hides_a_module():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for old, new in moved_names.MOVED.items():
            assert new not in moved_names.MOVED, old


def test_no_name_of_a_package_hides_an_old_path():
    for old in moved_names.MOVED:
        package, _, name = f"gossamer.{old}".rpartition(".")
        assert name not in getattr(importlib.import_module(package), "__all__", ()), old


def test_a_name_that_never_was_is_not_found():
    with pytest.raises(ModuleNotFoundError, match="nothing"):
        importlib.import_module("gossamer.core.nothing")


def test_modules_of_others_are_left_alone():
    assert moved_names.MovedModules().find_spec("core.topology") is None
