"""What the files of sentence-transformers say of an embedding: its prompt, pooling and norm."""

import json
from typing import Any

from ..core.models import tensor_files
from ..core.models.model_files import ModelFiles

_POOLINGS = {"cls_token": "cls", "max_tokens": "max", "mean_tokens": "mean"}  # in the order joined


def read_prompt(files: ModelFiles) -> str:
    """Reads the prompt that stands before every text by default; most models have none."""
    settings = files.read_json("config_sentence_transformers.json")
    if (name := settings.get("default_prompt_name")) is None:
        return ""
    prompts = settings.get("prompts")
    if not isinstance(prompts, dict) or not isinstance(prompts.get(name), str):
        raise ValueError(
            f"{files.name}: the default prompt {name!r:.40} is not among the `prompts` of "
            "config_sentence_transformers.json; add it there."
        )
    return prompts[name]


def read_pooling(files: ModelFiles, *, is_image: bool) -> dict[str, Any]:
    """Reads the fields of an embedding's `Head`: by default the mean, or an image's first token."""
    recipe = {"pooling": ["cls" if is_image else "mean"], "normalizes": False}
    if is_image or (path := files.find("modules.json")) is None:
        return recipe
    try:
        modules = json.loads(path.read_text(encoding="utf-8-sig"))
        folders = {module["type"].rpartition(".")[2]: module["path"] for module in modules}
    except (KeyError, TypeError, ValueError):
        raise tensor_files.damaged(path) from None
    unknown = set(folders) - {"Transformer", "Pooling", "Normalize"}
    if "Pooling" in folders:
        settings = files.read_json(f"{folders['Pooling']}/config.json")
        modes = [key.removeprefix("pooling_mode_") for key, x in settings.items() if x is True]
        named = settings.get("pooling_mode", [_POOLINGS[x] for x in _POOLINGS if x in modes])
        recipe["pooling"] = [named] if isinstance(named, str) else named
        unknown |= set(modes) - {*_POOLINGS, "include_prompt"}
        unknown |= set(recipe["pooling"] or ["no pooling"]) - set(_POOLINGS.values())
        if not settings.get("include_prompt", True) and read_prompt(files):
            unknown.add("a pooling without the prompt")
    if unknown:
        raise ValueError(
            f"{files.name}: this model is not supported, because its embeddings need "
            f"{', '.join(sorted(unknown))}, which gossamer does not implement. Export the full "
            "model to ONNX, and pass that file with an .npz file of preprocessed inputs as "
            "`--samples`."
        )
    return recipe | {"normalizes": "Normalize" in folders}
