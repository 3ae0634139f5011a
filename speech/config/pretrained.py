"""Tells Hugging Face recognizers (Whisper, Parakeet) from gossamer's own; quick to import.

A model is given as a local path, or as a name on the Hugging Face Hub.
"""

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
    if find_network(model):  # the folder of a fine-tuning run
        return True
    marker_files = "adapter_config.json", "quantized.safetensors"  # of PEFT, `gossamer quantize`
    if any(os.path.isfile(Path(model, name)) for name in marker_files):
        return True
    if os.path.isfile(model):
        file_format = packed_file.read_format(model) or ""
        return file_format.startswith("gossamer-quantized-network")
    try:
        # Every configuration of transformers has this key.
        return "model_type" in json.loads(Path(model, "config.json").read_bytes())
    except (OSError, ValueError, TypeError):
        return _is_hub_name(model)


def _is_hub_name(model: str | Path) -> bool:
    """Whether `model` names a model on the Hugging Face Hub, rather than a local path."""
    # A short name, such as `whisper-base`, means a hub model unless a local path has it.
    if model in hub_names.SHORT_NAMES:
        return not os.path.exists(model)
    if not isinstance(model, str):
        return False
    # OWNER/NAME is a hub name, unless OWNER is a local folder.
    match = _HUB_NAME.fullmatch(model)
    return match is not None and not Path(match["owner"]).exists()
