"""The batches of the benchmark, and its search for learning rates and the shortest run."""

from pathlib import Path

import numpy as np
import pytest

from gossamer.benchmarks._links import report, task, worker
from gossamer.benchmarks._links.study import Study

TASK = task.describe(Path("texts.tsv"))


def test_packing_keeps_every_text_with_its_class():
    lengths = np.random.default_rng(0).integers(3, task.WIDTH + 1, 100)
    rows = task.pack([(np.full(length, i + 1), i % 3) for i, length in enumerate(lengths)], 3)
    assert np.bincount(rows["ids"].ravel())[1:].tolist() == lengths.tolist()

    def logits(batch):  # right for the first 40 texts
        texts = np.rint(np.einsum("rst,rt->rs", batch["pool"], batch["ids"])).astype(int) - 1
        return np.eye(3)[(texts + (texts >= 40)) % 3]

    found = task.score(TASK, logits, rows)
    np.testing.assert_allclose(
        [found["accuracy"], found["loss"]], [0.4, np.log(2 + np.e) - 0.4], 1e-6
    )
    shares, whole = (task.draw_batch(TASK, rows, number, 0, 7)["ids"] for number in (8, 1))
    assert shares.shape == (8, 2, task.WIDTH)
    assert sorted(shares[shares > 0]) == sorted(whole[whole > 0])


@pytest.mark.slow
def test_no_window_of_letters_is_in_two_splits(tmp_path):
    letters = np.random.default_rng(0).integers(ord("a"), ord("z") + 1, 100_000, np.uint8)
    (tmp_path / "book.txt").write_bytes(letters.tobytes())
    task.prepare(tmp_path / "book.txt", tmp_path)
    train, dev, test = ({x.tobytes() for x in task.read(tmp_path, s)["ids"]} for s in task.SPLITS)
    assert len(dev) == len(test) == 5 * (1000 - task.CONTEXT)
    assert len(train | dev | test) == len(train) + len(dev) + len(test)


@pytest.mark.slow
def test_the_shortest_run_within_half_a_point_is_timed_at_its_best_learning_rate(
    tmp_path, monkeypatch
):
    best = {"dense": 8e-4, "local": 1e-4, "alone": 2e-4}
    accuracies = {("dense", 64): 0.9, ("local", 80): 0.894, ("local", 96): 0.896}

    def score(job):
        run, seeds = job
        loss = abs(np.log(run.learning_rate / best[run.method]))
        accuracy = accuracies.get((run.method, run.steps), 0.8) - loss
        return [{"loss": loss, "accuracy": accuracy}] * len(seeds)

    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    monkeypatch.setattr(worker, "score", score)
    monkeypatch.setattr(
        worker, "clock", lambda job, *_: {"seconds": 10 + job[0].steps, "start_up": 10}
    )
    tables = []
    for measures in (False, True, False):
        study = Study(TASK, tmp_path / "results.json", lambda run, seeds, _: (run, seeds), measures)
        methods = "dense", "torch_local", "alone"
        tables.append(list(report.times(study, methods, 2, [worker.Link(100, 0)], 2))[1:])
    rows = [
        "| dense | 74 (10) |",
        "| PyTorch local SGD | 106 (10) |",
        "| no message | over 138 (10) |",
    ]
    assert tables == [[], rows, rows]
