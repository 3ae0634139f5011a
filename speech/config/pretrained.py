"""Tells the names of pretrained recognizers from those of our own; quick to import."""

import json
import os
import re
from pathlib import Path

from ...core.models import hub_names
from ...core.quantization.files import packed_file
from .fine_tuning_folder import find_network

_HUB_NAME = re.compile(r"(?!runs/)(?P<owner>\w[\w.-]*)/[\w.-]+(@\S+)?")  # OWNER/NAME@REVISION


def is_parakeet(model: str | Path) -> bool:
    """Whether a model is Parakeet; for a hub name, this downloads its configuration."""
    if network := find_network(model):  # the folder of a fine-tuning run
        return network == "parakeet"
    if not is_pretrained(model):
        return False
    from ...core.models import quantized_files

    model_type = quantized_files.open_any(model).read_json("config.json").get("model_type")
    return str(model_type).startswith("parakeet")


def is_pretrained(model: str | Path) -> bool:
    """Whether a model comes from transformers, PEFT or `gossamer quantize`, or is fine-tuned."""
    names = "adapter_config.json", "quantized.safetensors"  # of PEFT, and of `gossamer quantize`
    if find_network(model) or any(os.path.isfile(Path(model, name)) for name in names):
        return True
    if os.path.isfile(model):
        return (packed_file.read_format(model) or "").startswith("gossamer-quantized-network")
    try:
        # Every configuration of transformers has this key.
        return "model_type" in json.loads(Path(model, "config.json").read_bytes())
    except (OSError, ValueError, TypeError):
        # A short name, such as `whisper-base`, means a hub model unless a local path has it.
        if model in hub_names.SHORT_NAMES:
            return not os.path.exists(model)
        # OWNER/NAME is a hub name, unless OWNER is a local folder.
        name = isinstance(model, str) and _HUB_NAME.fullmatch(model)
        return bool(name) and not Path(name["owner"]).exists()
