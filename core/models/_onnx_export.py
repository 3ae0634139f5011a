"""Exports a model of transformers to ONNX: ``python -m MODULE NAME REVISION CLASS FOLDER``.

It is a process of its own, whose memory is free again when the quantizer starts. It never runs code
of a model's repository. The folder gets model.onnx, the labels, and for texts tokenizer.json.
"""

import importlib
import inspect
import json
import sys
from pathlib import Path
from typing import Any

from gossamer.core.guards import outside

PACKAGES = "torch", "transformers", "onnxscript"
_OPSET = 20  # the first with Gelu; ONNX Runtime runs it from 1.17 on
_TEXT_INPUTS = "input_ids", "attention_mask", "token_type_ids"


def export(name: str, revision: str, auto_class: str, folder: str, *image_size: str) -> None:
    """Writes the files; `image_size` is height and width, and empty for a model of texts."""
    outside.switch_off_reports()
    torch, transformers, _ = map(importlib.import_module, PACKAGES)
    source = {"revision": revision or None, "trust_remote_code": False}
    model, report = getattr(transformers, auto_class).from_pretrained(
        name, dtype=torch.float32, output_loading_info=True, **source
    )
    # transformers draws the weights that a checkpoint lacks. No embedding is taken from a pooler.
    if missing := [key for key in report["missing_keys"] if "pooler" not in key]:
        raise ValueError(f"its checkpoint lacks {min(missing)}")

    varies = torch.export.Dim.DYNAMIC
    if image_size:
        inputs, axes = {"pixel_values": torch.zeros(2, 3, *map(int, image_size))}, {0: varies}
    else:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, **source)
        tokenizer.backend_tokenizer.save(str(Path(folder) / "tokenizer.json"))
        # Texts of two lengths, so that no shortcut for a batch without padding is traced.
        encoded = tokenizer(["a", "a b c d e f"], padding=True, return_tensors="pt")
        taken = inspect.signature(model.forward).parameters
        inputs = {x: encoded[x] for x in _TEXT_INPUTS if x in encoded and x in taken}
        axes = {0: varies, 1: varies}

    class FirstOutput(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def forward(self, arrays: list[Any]) -> Any:
            return self.model(**dict(zip(inputs, arrays, strict=True)), return_dict=True)[0]

    torch.onnx.export(
        FirstOutput().eval(),
        ([*inputs.values()],),
        str(Path(folder) / "model.onnx"),
        input_names=[*inputs],
        output_names=["last_hidden_state" if auto_class == "AutoModel" else "logits"],
        opset_version=_OPSET,
        dynamic_shapes=([axes] * len(inputs),),
        external_data=True,
        verbose=False,
    )
    labels = {"id2label": model.config.id2label}  # timm's are not in its files
    (Path(folder) / "labels.json").write_text(json.dumps(labels), encoding="utf-8")


if __name__ == "__main__":
    try:
        export(*sys.argv[1:])
    except Exception as error:  # The last line is the reason that the user sees.
        while error.__cause__ is not None:
            error = error.__cause__
        sys.exit("\n" + next(iter(str(error).strip().splitlines()), type(error).__name__))
