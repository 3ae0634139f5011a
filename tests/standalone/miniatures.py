"""Writes miniatures of transformers' classifiers: ``python miniatures.py FOLDER NAME ...``.

Each gets a folder as on the hub, with its export, and with what transformers itself answers. This
is a process of its own, since PyTorch would stay in the memory of the tests.
"""

import json
import sys
from pathlib import Path

import numpy as np
import tokenizers

WORDS = [f"w{number}" for number in range(60)]
POSITIONS = 22
_SIZES = {
    "hidden_size": 64,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": POSITIONS,
}
_RELATIVE = {"relative_attention": True, "position_buckets": 8, "pos_att_type": ["p2c", "c2p"]}
# By model type: its settings, those of its tokenizer, its padding token, and its longest text.
MODELS = {
    "bert": (_SIZES, {"truncation_side": "left"}, 3, POSITIONS),
    "roberta": (_SIZES, {}, 1, POSITIONS - 2),
    "xlm-roberta": (_SIZES, {"model_max_length": 512}, 4, POSITIONS - 5),
    "mpnet": (_SIZES, {}, 1, POSITIONS - 2),
    "deberta-v2": (_SIZES | _RELATIVE, {}, 0, POSITIONS),
    "llama": (_SIZES, {"padding_side": "left"}, 63, POSITIONS),
}


def make_tokenizer(pad_id):
    tokens = [*WORDS, "<s>", "</s>", "<unk>"]
    tokens.insert(pad_id, "<pad>")
    ids = {token: number for number, token in enumerate(tokens)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(ids, "<unk>"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    marks = [(token, ids[token]) for token in ("</s>", "<s>")]
    tokenizer.post_processor = tokenizers.processors.BertProcessing(*marks)
    return tokenizer


def draw_texts(longest):
    """Empty and short ones, those around the full length, padding within a text, and pairs."""
    generator = np.random.default_rng(0)
    lengths = 0, 1, 4, longest - 3, longest - 2, longest - 1, 3 * longest
    texts = [" ".join(generator.choice(WORDS, length)) for length in lengths]
    return [*texts, "w1 <pad> w2", "ünknown \n", texts[1:3], texts[-2:]]


def write(folder, model_type):
    import torch
    import transformers

    from gossamer.core.models import _onnx_export

    sizes, settings, pad_id, longest = MODELS[model_type]
    config = transformers.AutoConfig.for_model(
        model_type, vocab_size=64, num_labels=3, pad_token_id=pad_id, initializer_range=0.2, **sizes
    )
    torch.manual_seed(0)
    model = transformers.AutoModelForSequenceClassification.from_config(config).eval()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=make_tokenizer(pad_id), pad_token="<pad>", **settings
    )
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    (folder / "onnx").mkdir()
    _onnx_export.export(str(folder), "", "AutoModelForSequenceClassification", str(folder / "onnx"))

    texts = draw_texts(longest)
    options = {"truncation": True, "max_length": longest, "return_tensors": "pt"}
    logits = [model(**tokenizer([text], **options)).logits[0].tolist() for text in texts]
    batch = tokenizer(texts[:7], padding=True, **options)
    batch["input_ids"][0], batch["attention_mask"][0] = pad_id, 0  # a row of padding alone
    expected = {
        "logits": logits,
        "batch": {name: x.tolist() for name, x in batch.items()},
        "batch_logits": model(**batch).logits.tolist(),
    }
    (folder / "expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    for name in sys.argv[2:]:
        write(Path(sys.argv[1]) / name, name)
