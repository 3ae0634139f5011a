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
CTC, QUESTION_ANSWERING = "AutoModelForCTC", "AutoModelForQuestionAnswering"
_OPSET = 20  # the first with Gelu; ONNX Runtime runs it from 1.17 on
_TEXT_INPUTS = "input_ids", "attention_mask", "token_type_ids"
_OUTPUTS = {"AutoModel": ["last_hidden_state"], QUESTION_ANSWERING: ["start_logits", "end_logits"]}
# A checkpoint may lack these: no embedding is taken from a pooler, and only training masks sound.
_UNUSED_WEIGHTS = "pooler", "masked_spec_embed"


def export(name: str, revision: str, auto_class: str, folder: str, *image_size: str) -> None:
    """Writes the files; `image_size` is height and width, and empty for texts or sound."""
    outside.switch_off_reports()
    torch, transformers, _ = map(importlib.import_module, PACKAGES)
    source = {"revision": revision or None, "trust_remote_code": False}
    model, report = getattr(transformers, auto_class).from_pretrained(
        name, dtype=torch.float32, output_loading_info=True, **source
    )
    # transformers draws the weights that a checkpoint lacks.
    missing = [key for key in report["missing_keys"] if not any(x in key for x in _UNUSED_WEIGHTS)]
    if missing:
        raise ValueError(f"its checkpoint lacks {min(missing)}")
    _fold_parametrizations(torch, model)

    varies = torch.export.Dim.DYNAMIC
    axes = {0: varies, 1: varies}  # the batch, and the tokens or samples
    if image_size:
        inputs, axes = {"pixel_values": torch.zeros(2, 3, *map(int, image_size))}, {0: varies}
    elif auto_class == CTC:
        extractor = transformers.AutoFeatureExtractor.from_pretrained(name, **source)
        rate = extractor.sampling_rate
        sounds = [[0.0] * rate, [0.0] * (2 * rate)]
        inputs = dict(extractor(sounds, sampling_rate=rate, padding=True, return_tensors="pt"))
    else:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, **source)
        tokenizer.backend_tokenizer.save(str(Path(folder) / "tokenizer.json"))
        # Texts of two lengths, so that no shortcut for a batch without padding is traced.
        encoded = tokenizer(["a", "a b c d e f"], padding=True, return_tensors="pt")
        taken = inspect.signature(model.forward).parameters
        inputs = {x: encoded[x] for x in _TEXT_INPUTS if x in encoded and x in taken}
    outputs = _OUTPUTS.get(auto_class, ["logits"])

    class FirstOutputs(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def forward(self, arrays: list[Any]) -> Any:
            named = dict(zip(inputs, arrays, strict=True))
            if type(model).__name__ == "BartForSequenceClassification":
                return _classify_by_bart(torch, self.model, **named)
            return self.model(**named, return_dict=True)[: len(outputs)]

    torch.onnx.export(
        FirstOutputs().eval(),
        ([*inputs.values()],),
        str(Path(folder) / "model.onnx"),
        input_names=[*inputs],
        output_names=outputs,
        opset_version=_OPSET,
        dynamic_shapes=([axes] * len(inputs),),
        external_data=True,
        verbose=False,
    )
    labels = {"id2label": model.config.id2label}  # timm's are not in its files
    (Path(folder) / "labels.json").write_text(json.dumps(labels), encoding="utf-8")


def _fold_parametrizations(torch: Any, model: Any) -> None:
    """Replaces normalized weights by their values, which every call would else compute anew."""
    parametrize = torch.nn.utils.parametrize
    for module in [*model.modules()]:
        for name in [*module.parametrizations] if parametrize.is_parametrized(module) else []:
            parametrize.remove_parametrizations(module, name)


def _classify_by_bart(torch: Any, model: Any, input_ids: Any, attention_mask: Any) -> Any:
    """Computes BART's logits from the decoder's state at the last closing token.

    transformers selects that state by a boolean mask, so that a shape depends on the tokens, which
    JAX cannot compile. The decoder reads the text itself, shifted by one, and needs no cache.
    """
    start = torch.full_like(input_ids[:, :1], model.config.decoder_start_token_id)
    shifted = torch.cat([start, input_ids], dim=1)[:, :-1]
    states = model.model(input_ids, attention_mask, decoder_input_ids=shifted, use_cache=False)[0]
    positions = torch.arange(input_ids.shape[1])
    # [texts, 1]
    closing = (positions * (input_ids == model.config.eos_token_id)).amax(1, keepdim=True)
    is_closing = (positions == closing).unsqueeze(-1)  # [texts, tokens, 1]
    return model.classification_head((states * is_closing).sum(1))


if __name__ == "__main__":
    try:
        export(*sys.argv[1:])
    except Exception as error:  # The last line is the reason that the user sees.
        while error.__cause__ is not None:
            error = error.__cause__
        sys.exit("\n" + next(iter(str(error).strip().splitlines()), type(error).__name__))
