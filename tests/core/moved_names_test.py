"""Old paths of modules: the same module, by import or as an attribute, without a warning."""

import functools
import importlib
import logging
import sys
import warnings

import pytest

import gossamer
from gossamer.core import moved_names


@pytest.fixture
def forget():
    """Lets a test import an old path as if for the first time."""
    for old in [*moved_names.MOVED, *moved_names.PACKAGES]:
        package, _, name = f"gossamer.{old}".rpartition(".")
        if sys.modules.pop(f"gossamer.{old}", None) and package in sys.modules:
            vars(sys.modules[package]).pop(name, None)


def test_an_old_path_gives_the_module_and_logs_the_new_one(forget, caplog):
    caplog.set_level(logging.INFO, "gossamer")
    module = importlib.import_module("gossamer.core.gossip.topology")
    import gossamer.core.topology as old

    assert old is module
    assert old.__spec__.name == "gossamer.core.gossip.topology"
    assert "has moved to gossamer.core.gossip.topology" in caplog.text


def test_a_moved_module_is_an_attribute_without_an_import(forget):
    assert gossamer.core.gossip.collectives.__name__ == "gossamer.core.replicas.collectives"
    assert not hasattr(gossamer.core.gossip, "nothing")
    assert not hasattr(gossamer.devices, "nothing")


@pytest.mark.slow
def test_each_package_keeps_its_moved_modules_as_attributes(forget):
    one_of_each_package = {old.rpartition(".")[0]: old for old in moved_names.MOVED}
    for package, old in one_of_each_package.items():
        module = getattr(importlib.import_module(f"gossamer.{package}"), old.rpartition(".")[2])
        assert module.__name__ == f"gossamer.{moved_names.MOVED[old]}"
    for old in moved_names.PACKAGES:
        assert functools.reduce(getattr, old.split("."), gossamer).__name__ == f"gossamer.{old}"


def test_modules_of_a_folder_that_is_gone_are_found(forget):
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
