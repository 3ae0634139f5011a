"""Compares the time and memory of `Explainer` with kronfluence and with one training epoch.

    pip install 'torch>=2.13' transformers kronfluence==1.0.1
    python benchmarks/language/index_speed.py sst2.tsv
    python benchmarks/language/index_speed.py sst2.tsv --kronfluence --texts 128

Times are from the model's name to the scores of the queries, which are test texts.  A pass of
training is that of PyTorch with AdamW, on batches of similar lengths, from a sample of its steps.
"""

import argparse
import resource
import tempfile
import time
from pathlib import Path

import numpy as np

from gossamer.benchmarks._harness import kronfluence_peer, peers, plain_errors
from gossamer.core.training import host_memory
from gossamer.language import Explainer
from gossamer.language.texts import data

DISTILBERT = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
BATCH, STEPS = 32, 8


def ours(name: str, train: list[data.Text], queries: list[data.Text], folder: str) -> None:
    began = time.perf_counter()
    explainer = Explainer(name, train, folder=folder)
    _ = explainer.index
    print(f"the index: {time.perf_counter() - began:.0f} s")
    explainer.influence([text.text for text in queries], [text.label for text in queries])
    print(f"with the scores of {len(queries)} queries: {time.perf_counter() - began:.0f} s")
    seconds = []
    for query in queries[:11]:
        began = time.perf_counter()
        explainer.explain(query.text)
        seconds.append(time.perf_counter() - began)
    print(f"an explanation: {np.median(seconds):.1f} s in the median of", np.round(seconds, 1))
    stored = sum(path.stat().st_size for path in Path(folder).rglob("*.*"))
    print(f"{peak():.1f} GB of memory, {stored / 1e9:.2f} GB of disk")


def training_pass(name: str, train: list[data.Text]) -> float:
    torch, transformers = peers.require("torch"), peers.require("transformers")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name).train()
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    train, seconds = sorted(train, key=lambda text: len(tokenizer.encode(text.text))), []
    for share in (0.5, *(np.arange(STEPS) + 0.5) / STEPS):  # the first one warms up
        texts, began = train[int(share * (len(train) - BATCH)) :][:BATCH], time.perf_counter()
        batch = tokenizer([text.text for text in texts], padding=True, return_tensors="pt")
        labels = torch.tensor([text.label for text in texts])
        model(batch["input_ids"], batch["attention_mask"], labels=labels).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        seconds.append(time.perf_counter() - began)
    return float(np.mean(seconds[1:])) * len(train) / BATCH


def peak() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9  # as Linux counts


def main() -> None:
    parser = argparse.ArgumentParser(description="Time and memory of an index.")
    parser.add_argument("table", help="whose sorted labels are the model's classes")
    parser.add_argument("--model", default=DISTILBERT)
    parser.add_argument("--texts", type=int, help="training texts; by default all")
    parser.add_argument("--queries", type=int, default=100)
    parser.add_argument("--index", help="a folder that keeps it; by default a temporary one")
    parser.add_argument("--kronfluence", action="store_true", help="instead of gossamer")
    parser.add_argument("--factors", type=int, default=100_000, help="most texts of its factors")
    options = parser.parse_args()
    corpus, generator = data.load_corpus(options.table), np.random.default_rng(0)
    train, test = (
        [split[i] for i in generator.permutation(len(split))]
        for split in (corpus.train, corpus.test)
    )
    train = corpus.train if options.texts is None else train[: options.texts]
    queries = test[: options.queries]
    if options.kronfluence:
        _, seconds = kronfluence_peer.influence(
            options.model, train, queries, [None], most=options.factors
        )
        print(*(f"{stage}: {taken:.0f} s" for stage, taken in seconds.items()), sep="\n")
        print(f"{peak():.1f} GB of memory")
        return
    host_memory.keep_freed_memory()  # as the commands do
    with tempfile.TemporaryDirectory() as scratch:
        ours(options.model, train, queries, options.index or scratch)
    print(f"a pass of training: {training_pass(options.model, train):.0f} s")


if __name__ == "__main__":
    plain_errors.run(main)
