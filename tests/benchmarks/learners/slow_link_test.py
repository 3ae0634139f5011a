"""The batches of the benchmark, and its arithmetic of time to accuracy."""

import numpy as np

from gossamer.benchmarks._links import report, task


def test_packing_keeps_every_text_with_its_class():
    lengths = np.random.default_rng(0).integers(3, task.WIDTH + 1, 100)
    rows = task.pack([(np.full(length, i + 1), i % 3) for i, length in enumerate(lengths)])
    assert np.bincount(rows["ids"].ravel())[1:].tolist() == lengths.tolist()

    def logits(batch):  # right for the first 40 texts
        texts = np.rint(np.einsum("rst,rt->rs", batch["pool"], batch["ids"])).astype(int) - 1
        return np.eye(3)[(texts + (texts >= 40)) % 3]

    np.testing.assert_allclose(task.accuracy(logits, rows), 0.4, rtol=1e-6)
    parts = [task.draw_batch(rows, 4, 0, learner, 7)["ids"] for learner in range(4)]
    np.testing.assert_array_equal(np.concatenate(parts), task.draw_batch(rows, 1, 0, 0, 7)["ids"])


def test_time_is_that_of_the_shortest_run_within_half_a_point():
    setting = report.Setting(2, 100)
    finals = {
        "dense": {64: 0.9},
        "local": {64: 0.89, 96: 0.896, 128: 0.91},
        "gossip": {64: 0.89},
        "ddp_power_sgd": {64: 0.9},
    }
    steps = {"dense": 10, "local": 1, "gossip": 8, "ddp": 9, "ddp_power_sgd": 2, "scalecom": 3}
    results = {report.step_name(name, setting): {"step": x} for name, x in steps.items()}
    for name, runs in finals.items():
        results[report.run_name(name, 2)] = {str(n): [[0.99, x]] * 3 for n, x in runs.items()}
    assert {
        "| dense | 640 (10.00) |",
        "| local steps | 96 (1.00) |",
        "| gossip | over 522 (8.00) |",
        "| PyTorch DDP, PowerSGD | 142 (2.00) |",
        "| ScaleCom | (3.00) |",
    } <= set(report.tabulate(results, [setting]))
