"""Compares the WER of runs on the same held-out prompts, with paired bootstrap intervals.

    python benchmarks/speech/prompts_paired.py runs/all runs/no-masks runs/no-speed

Development and test utterances together (105, 659 words); the difference of each run from the first
with its 95% interval by a paired bootstrap over utterances, which the spread between utterances
does not widen. A run is a folder, a packed recognizer or a bundled model.
"""

import argparse

import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.paired_errors import difference, wrong_words
from gossamer.speech.corpora import corpus
from gossamer.speech.jobs import evaluation, transducer
from gossamer.speech.recognizers.transducer.recognizer import Recognizer


def main():
    parser = argparse.ArgumentParser(description="Compares runs on the same held-out prompts.")
    parser.add_argument("runs", nargs="+", help="the first one is what the others are compared to")
    compare({name: [name] for name in parser.parse_args().runs})


def compare(groups: dict[str, list[str]]) -> None:
    """Prints a table of groups of runs, each pooled; the first is what others are compared to."""
    models = {name: list(map(transducer.find_recognizer, runs)) for name, runs in groups.items()}
    utterances = held_out()
    print_table(
        {name: [count_errors(model, utterances) for model in team] for name, team in models.items()}
    )


def held_out() -> list[corpus.Utterance]:
    """Development and test utterances."""
    prompts = corpus.telephone_prompts()
    return [split[i] for split in (prompts.dev, prompts.test) for i in range(len(split))]


def print_table(counts: dict[str, list[np.ndarray]]) -> None:
    """Prints the table of `compare` from the wrong words of each utterance in each run."""
    lengths = np.array([len(utterance.text.split()) for utterance in held_out()])
    errors = {name: np.mean(runs, axis=0) for name, runs in counts.items()}
    first, *others = errors
    print(f"{'':40}{'WER, %':>8}{'difference (95%)':>26}")
    print(f"{first:40}{100 * errors[first].sum() / lengths.sum():8.1f}")
    for name in others:
        rate = 100 * errors[name].sum() / lengths.sum()
        print(f"{name:40}{rate:8.1f}{difference(errors[name] - errors[first], lengths):>26}")


def count_errors(model: Recognizer, utterances: list[corpus.Utterance]) -> np.ndarray:
    """Wrong words of each utterance."""
    read = evaluation.evaluate(model, utterances, timed=False).transcripts
    return wrong_words([utterance.text for utterance in utterances], [heard.text for heard in read])


if __name__ == "__main__":
    plain_errors.run(main)
