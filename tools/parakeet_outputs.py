"""Writes what transformers makes of the tests' miniature Parakeets, for the tests to compare with.

pip install torch transformers
python tools/parakeet_outputs.py
"""

import importlib
import runpy
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

TESTS = Path(__file__).parents[1] / "tests/speech/recognizers"


def main() -> None:
    """Writes tests/speech/recognizers/parakeet/transformers.npz."""
    torch, transformers = map(importlib.import_module, ("torch", "transformers"))
    miniatures = runpy.run_path(str(TESTS / "parakeet/miniatures.py"))
    extractor = transformers.ParakeetFeatureExtractor(feature_size=miniatures["FILTERS"])
    inputs = extractor(miniatures["waveform"](), sampling_rate=16_000, return_tensors="pt")
    outputs: dict[str, Any] = {"features": inputs.input_features[0, inputs.attention_mask[0] > 0]}
    for kind, name in ("tdt", "ParakeetForTDT"), ("rnnt", "ParakeetForRNNT"):
        with tempfile.TemporaryDirectory() as folder:
            model = getattr(transformers, name).from_pretrained(
                miniatures["write"](Path(folder), kind)
            )
        blank, vocabulary = model.config.blank_token_id, model.config.vocab_size
        tokens = torch.tensor([[blank, 5, 70, 5]])
        durations = [
            vocabulary + place for place in range(model.joint.head.out_features - vocabulary)
        ]
        with torch.no_grad():
            forward = model(**inputs, decoder_input_ids=tokens)
            greedy = model.generate(
                **inputs, decoder_start_token_id=blank, suppress_tokens=durations or None
            )
        is_label, frames = greedy.sequences != blank, greedy.durations.cumsum(1) - greedy.durations
        outputs |= {
            f"{kind}/encoded": forward.pooler_output[0],
            f"{kind}/tokens": tokens,
            f"{kind}/logits": forward.logits[0, :3],
            f"{kind}/greedy": greedy.sequences[is_label],
            f"{kind}/frames": frames[is_label],
        }
    np.savez_compressed(TESTS / "parakeet/transformers.npz", **outputs)


if __name__ == "__main__":
    main()
