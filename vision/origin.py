"""Where a model comes from: the paths and names that stay in its run.

The file of a model is passed on, so its configuration is anonymous: it names no folder or file of
its maker. The run's config.json has those, and the model gets them back where that run is at hand.
"""

import contextlib
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import cattrs

from ..core.runs import run_folder
from .config import VisionConfig
from .stored_config import upgrade_config
from .stored_sets import names_folder

PRIVATE = "(private)"  # stands for a name that is left out
_PUBLIC_MODELS = "timm/"  # Any other name may be a folder's, or a private repository's.


def anonymize(config: VisionConfig) -> VisionConfig:
    """Leaves out the folders of the images and of the pretrained network, and names of files."""
    data, network = config.data, config.network
    if names_folder(data):
        data = replace(data, name=PRIVATE, location=None, copies=())
    if network.pretrained is not None and not network.pretrained.startswith(_PUBLIC_MODELS):
        network = replace(network, pretrained=PRIVATE)
    return replace(config, data=data, network=network)


def restore(config: VisionConfig, runs: Iterable[Path]) -> tuple[VisionConfig, Path | None]:
    """Completes an anonymous configuration by the first of `runs` that fits, and returns that too.

    It stays as it is if none fits, or if those that do have different folders of images.
    """
    if PRIVATE not in (config.data.name, config.network.pretrained):
        return config, None
    fitting = []
    for run in runs:
        # Any folder may have a config.json of another kind.
        with contextlib.suppress(
            OSError, ValueError, AttributeError, TypeError, cattrs.BaseValidationError
        ):
            own = cattrs.structure(upgrade_config(run_folder.read_config(run)), VisionConfig)
            anonymous = anonymize(own)
            if (anonymous.data, anonymous.network) == (config.data, config.network):
                fitting.append((own, run))
    if len({own.data.location or own.data.name for own, _ in fitting}) != 1:
        return config, None
    own, run = fitting[0]
    return replace(config, data=own.data, network=own.network), run


def list_runs_near(file: Path) -> list[Path]:
    """Lists the runs in the folder of a file and in the working folder, or in their `runs`."""
    return [
        versions.parent
        for folder in (file.parent, Path())
        for pattern in ("*/versions.json", "runs/*/versions.json")
        for versions in sorted(folder.glob(pattern))
    ]
