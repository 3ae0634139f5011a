"""A folder in which a release was killed while it saved a step again resumes at that step."""

import os
from pathlib import Path
from unittest import mock

import numpy as np

from gossamer.core.training import Checkpointer

STEP = 3


def write():
    """Saves a step twice, and ends the process once the first version has become the stand-in."""
    rename = os.rename

    def rename_and_die(source, target):
        rename(source, target)
        if Path(target).name.endswith("-being-replaced"):
            os._exit(0)

    with Checkpointer("killed") as checkpointer, mock.patch.object(os, "rename", rename_and_die):
        checkpointer.restore({"weights": np.zeros(2)})
        checkpointer.save(STEP, {"weights": np.ones(2)})
        checkpointer.save(STEP, {"weights": np.full(2, 2.0)})


def test_the_stand_in_is_restored(unpack):
    unpack("stand-in-0.11.0", odd=False)
    assert Path(f"killed/{STEP}-being-replaced").is_dir()
    assert not Path(f"killed/{STEP}").exists()
    with Checkpointer("killed") as checkpointer:
        step, state = checkpointer.restore({"weights": np.zeros(2)})
    assert (step, state["weights"].tolist()) == (STEP, [1, 1])
