"""Compares each part of the training recipe with a plain baseline, by WER on telephone prompts.

    python benchmarks/speech/prompts_recipe.py --folder runs/recipe --seeds 0 1 2
    python benchmarks/speech/prompts_recipe.py --changes "speed" "all" --steps 200

Every run starts from `gossamer train transducer single` and then `refined`, without whatever
perturbs recordings or labels except for one change. Runs go into folders of their own, and an
interrupted one resumes. What a finished run gave, the wrong words of each utterance, goes into
`prompts_recipe.json` beside this script, and is not run again: what is there is printed first.
n-best lists are decoded before the first run, by the model that all start from. The table has word
error rates over development and test recordings and all seeds, and the difference from the plain
recipe with its 95% interval by a paired bootstrap over utterances.
"""

import argparse
from dataclasses import replace
from pathlib import Path

import cattrs
import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.ablation import merge, read_results, store_result
from gossamer.benchmarks._harness.paired_errors import difference, wrong_words
from gossamer.speech.config.presets import CONFIGS
from gossamer.speech.config.run import SpeechConfig
from gossamer.speech.corpora import corpus
from gossamer.speech.jobs import alternatives, evaluation, transducer
from gossamer.speech.recognizers.transducer.recognizer import Recognizer

START = "runs/refined"  # whose results RESULTS holds
RESULTS = Path(__file__).with_suffix(".json")
SPEC_AUGMENT = {"augmentation": {"num_time_masks": 4, "num_frequency_masks": 2}}
PLAIN = {
    "data": {"speed": (1.0, 1.0)},
    "augmentation": {"num_time_masks": 0, "num_frequency_masks": 0},
    "start_from": START,
}
CHANGES = {
    "plain": {},
    "SpecAugment": SPEC_AUGMENT,
    "speed": {"data": {"speed": (0.85, 1.15)}},
    "sequence noise": {"augmentation": {"sequence_noise": {"probability": 0.4}}},
    "length perturbation": {"augmentation": {"length_perturb": {"probability": 0.7}}},
    "n-best smoothing": {"label_noise": {"nbest": 0.1}},
    "SwitchOut": {"label_noise": {"switchout": 0.5}},
    "scheduled sampling": {"label_noise": {"scheduled_sampling": 0.2}},
}
ALL = "all"


def main():
    parser = argparse.ArgumentParser(description="Trains the recipe with and without its parts.")
    parser.add_argument("--folder", type=Path, default=Path("runs/recipe"))
    parser.add_argument("--changes", nargs="+", choices=[*CHANGES, ALL], default=[*CHANGES, ALL])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--steps", type=int, default=700)
    parser.add_argument("--rate", type=float, default=2e-3, help="peak learning rate")
    options = parser.parse_args()
    other_rate = "" if options.rate == parser.get_default("rate") else f"-{options.rate:g}"
    runs = {
        change: {
            f"{change.replace(' ', '-')}-{options.steps}{other_rate}-{seed}": seed
            for seed in options.seeds
        }
        for change in dict.fromkeys(["plain", *options.changes])
    }
    known = read_results(RESULTS)
    finished = {change: names for change, names in runs.items() if known.keys() >= names.keys()}
    if "plain" in finished:  # what others are compared to
        print_table(finished)
    if finished == runs:
        return
    start = transducer.find_recognizer(START)
    options.folder.mkdir(parents=True, exist_ok=True)
    lists = options.folder / "nbest.jsonl"
    alternatives.decode(lists, START, start, corpus.telephone_prompts().train)
    for change, names in runs.items():
        for name, seed in names.items():
            if name in read_results(RESULTS):
                continue
            folder = options.folder / name
            print(f"\n{folder}", flush=True)
            config = configure(change, options.steps, options.rate, seed, str(lists))
            transducer.train(config, folder)
            model = transducer.find_recognizer(str(folder))
            store_result(name, count_errors(model), RESULTS)
    print()
    print_table(runs)


def read_held_out() -> list[corpus.Utterance]:
    """Returns the validation and test utterances."""
    prompts = corpus.telephone_prompts()
    return [split[i] for split in (prompts.dev, prompts.test) for i in range(len(split))]


def count_errors(model: Recognizer) -> np.ndarray:
    """Returns the number of wrong words in each held-out utterance."""
    utterances = read_held_out()
    read = evaluation.evaluate(model, utterances, timed=False).transcripts
    return wrong_words([utterance.text for utterance in utterances], [heard.text for heard in read])


def print_table(runs: dict[str, dict[str, int]]) -> None:
    """Prints each change's WER over its finished runs, and its difference from the first's."""
    known = read_results(RESULTS)
    lengths = np.array([len(utterance.text.split()) for utterance in read_held_out()])
    errors = {change: np.mean([known[x] for x in names], axis=0) for change, names in runs.items()}
    first, *others = errors
    print(f"{'':40}{'WER, %':>8}{'difference (95%)':>26}")
    print(f"{first:40}{100 * errors[first].sum() / lengths.sum():8.1f}")
    for change in others:
        rate = 100 * errors[change].sum() / lengths.sum()
        print(f"{change:40}{rate:8.1f}{difference(errors[change] - errors[first], lengths):>26}")


def configure(change: str, steps: int, rate: float, seed: int, lists: str) -> SpeechConfig:
    """`single`, from START, with one change."""
    config = CONFIGS["single"].config
    optimizer = replace(config.optimizer, steps=steps, peak_learning_rate=rate)
    fields = cattrs.unstructure(replace(config, optimizer=optimizer, seed=seed))
    parts = CHANGES.values() if change == ALL else [CHANGES[change]]
    for part in (PLAIN, *parts, {"label_noise": {"alternatives": lists}}):
        merge(fields, part)
    fields["validate_every"] = steps
    return cattrs.structure(fields, SpeechConfig)


if __name__ == "__main__":
    plain_errors.run(main)
