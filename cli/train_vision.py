"""``gossamer train vision``: train an image classifier in a resumable run folder."""

import dataclasses
import sys
from pathlib import Path
from typing import Annotated, get_args

import tyro

from ..core import spellings
from ..core.guards import extras
from ..core.guards.texts import show
from ..vision.config import DataConfig, NetworkConfig, NetworkName, VisionConfig
from ..vision.stored_config import upgrade_config
from . import train
from ._parsing import parse

DESCRIPTION = """Train an image classifier and evaluate it on held-out images. By default, four
data-parallel replicas in a gossip ring train ResNet-18 on bundled images. Rerun the same command to
resume an interrupted run.

examples:
  gossamer train vision --data my/images --model timm/resnet18.a1_in1k
  gossamer train vision --model resnet18
  gossamer train vision --model mobilenet_v2 --width 0.25 --optimizer.steps 400
  gossamer train vision --model resnet18 --learners.algorithm ssgd --optimizer.average 0.99
  gossamer train vision --model resnet18 --quantize int4
  gossamer train vision --data cifar10 --model vgg19 --optimizer.steps 62500
  gossamer train vision --data my/images --data.on-error skip"""

_NAMES = ", ".join(get_args(NetworkName))
_NETWORKS = tyro.conf.arg(help_behavior_hint=f"One of {_NAMES}. (default: {NetworkConfig.name})")


@dataclasses.dataclass(frozen=True)
class Arguments(VisionConfig):
    """A training run and where it goes."""

    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder. Defaults to `runs/MODEL`."""
    model: Annotated[str | None, tyro.conf.arg(metavar="MODEL"), _NETWORKS] = None
    """Pretrained timm ResNet to fine-tune, as a Hugging Face Hub name (timm/resnet18.a1_in1k) or a
    folder. This works best for small datasets, and switches other options to fine-tuning defaults.
    Alternatively, an architecture to train from scratch; the ImageNet variants need 224 x 224
    images."""


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    # The first pass finds the model, the data and the run, which set the other options' defaults.
    chosen = _parse(words, Arguments())
    extras.require("datasets", "grain")  # or the first import would name a smaller extra
    chosen = _parse(words, Arguments(**vars(_choose_defaults(chosen))))
    names = [field.name for field in dataclasses.fields(VisionConfig)]
    config = VisionConfig(**{name: getattr(chosen, name) for name in names})
    folder = _name_folder(chosen)
    offer_devices(config)
    from ..core import processes
    from ..vision import experiment  # after parsing, for quick help and usage errors

    experiment.train(config, folder)
    if processes.is_first():
        show(f"Packed model: {folder / experiment.PACKED}", file=sys.stderr)
        show(f"Report: {folder / experiment.REPORT}", file=sys.stderr)
    return 0


def _choose_defaults(chosen: Arguments) -> VisionConfig:
    """Chooses the defaults that suit a run's model and data."""
    from ..vision import pretrained, stored_sets

    defaults = VisionConfig()
    if chosen.network.pretrained is not None:
        defaults = pretrained.default_config(chosen.network.pretrained, chosen.network.quantize)
        network = dataclasses.replace(chosen.network, name=defaults.network.name)
        chosen = dataclasses.replace(chosen, network=network)
    options = defaults.data
    if chosen.data.name in stored_sets.BUILT_IN:  # Their classes are known to survive both.
        options = options.with_flips_and_crops()
    return dataclasses.replace(defaults, data=_augment_as_begun(options, _name_folder(chosen)))


def _augment_as_begun(options: DataConfig, folder: Path) -> DataConfig:
    """Takes over the flips and crops of the run in a folder, so that its command resumes it."""
    from ..core.runs import run_folder

    if not (folder / "config.json").exists():
        return options
    match upgrade_config(run_folder.read_config(folder))["data"]:
        case {"changes": {"flip": flip}, "whole_images": whole_images}:
            changes = dataclasses.replace(options.changes, flip=flip)
            return dataclasses.replace(options, changes=changes, whole_images=whole_images)
    return options  # It is another kind of run, which training refuses.


def _name_folder(chosen: Arguments) -> Path:
    return chosen.run or Path("runs") / chosen.network.name


def _parse(words: list[str], defaults: Arguments) -> Arguments:
    """Parses the words, and puts what `--model` names into the configuration of the network."""
    common = train.list_common("vision")
    chosen = parse(Arguments, words, "train vision", DESCRIPTION, common=common, defaults=defaults)
    if chosen.model is None:
        return chosen
    if chosen.model in get_args(NetworkName):
        network = dataclasses.replace(chosen.network, name=chosen.model)
    elif "/" in chosen.model or Path(chosen.model).is_dir():  # the hub's names have an owner
        network = dataclasses.replace(chosen.network, pretrained=chosen.model)
    else:
        raise ValueError(
            f"no network {chosen.model!r}; name a ResNet of timm, such as timm/resnet18.a1_in1k, "
            f"or one of {_NAMES}."
        )
    return dataclasses.replace(chosen, network=network)


def offer_devices(config: VisionConfig) -> None:
    """Creates a CPU device per learner; on a shared device they would run sequentially."""
    train.offer_devices(config, "auto")
