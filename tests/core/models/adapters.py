"""LoRA adapters with random weights, in folders as `save_pretrained` of PEFT writes."""

import json

import numpy as np
import safetensors.numpy


def write(folder, base, layers, *, saved=None, rank=2, **options):
    """Writes an adapter for some layers of the model in the folder `base`; returns its folder.

    Args:
        folder: to write to.
        base: a folder with a model.safetensors.
        layers: the full names of dense layers, convolutions and embeddings.
        saved: the shapes of whole tensors that the adapter brings, by their names.
        rank: of all layers.
        **options: of PEFT's `LoraConfig`.
    """
    weights = safetensors.numpy.load_file(base / "model.safetensors")
    shapes = dict(saved or {})
    for layer in layers:
        rows, *others = weights[f"{layer}.weight"].shape
        if "embed" in layer:
            shapes[f"{layer}.lora_embedding_A"] = rank, rows
            shapes[f"{layer}.lora_embedding_B"] = others[0], rank
            outputs = others[0]
        else:
            shapes[f"{layer}.lora_A.weight"] = rank, *others
            shapes[f"{layer}.lora_B.weight"] = rows, rank, *[1] * (len(others) - 1)
            outputs = rows
        if options.get("lora_bias"):
            shapes[f"{layer}.lora_B.bias"] = (outputs,)
        if options.get("use_dora"):
            is_convolution = len(others) > 1
            shapes[f"{layer}.lora_magnitude_vector"] = (
                (1, rows, 1) if is_convolution else (outputs,)
            )

    generator = np.random.RandomState(1)  # whose numbers never change
    tensors = {
        f"base_model.model.{name}": generator.normal("magnitude" in name, 0.2, shape).astype("f4")
        for name, shape in shapes.items()
    }
    config = {"peft_type": "LORA", "base_model_name_or_path": str(base), "r": rank, "lora_alpha": 3}
    config |= {"target_modules": list(layers)} | options
    folder.mkdir(parents=True)
    (folder / "adapter_config.json").write_text(json.dumps(config))
    safetensors.numpy.save_file(tensors, folder / "adapter_model.safetensors", {"format": "pt"})
    return folder
