"""``gossamer train vision``: train an image classifier in a resumable run folder."""

import dataclasses
import sys
from pathlib import Path
from typing import Annotated, get_args

import tyro

from ..core import spellings
from ..core.guards.texts import show
from ..vision.config import NetworkConfig, NetworkName, VisionConfig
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
    chosen = _parse(words, Arguments())
    if chosen.network.pretrained is not None:  # which changes the defaults of the other options
        from ..vision import pretrained

        defaults = pretrained.default_config(chosen.network.pretrained, chosen.network.quantize)
        chosen = _parse(words, Arguments(**vars(defaults)))
    names = [field.name for field in dataclasses.fields(VisionConfig)]
    config = VisionConfig(**{name: getattr(chosen, name) for name in names})
    folder = chosen.run or Path("runs") / config.network.name
    offer_devices(config)
    from ..core import processes
    from ..vision import experiment  # after parsing, for quick help and usage errors

    experiment.train(config, folder)
    if processes.is_first():
        show(f"Packed model: {folder / experiment.PACKED}", file=sys.stderr)
        show(f"Report: {folder / experiment.REPORT}", file=sys.stderr)
    return 0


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
