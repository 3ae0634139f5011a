"""The schedule on a simulated clock."""

import types

import numpy as np
import pytest

from gossamer.core.training import save_schedule


def simulate(monkeypatch, step_seconds, stride, write_seconds=0.0):
    """Returns the times of the checkpoints by step, and the number of announcements."""
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(save_schedule, "time", clock)
    schedule = save_schedule.SaveSchedule(600, stride, step=5)
    saved, announcements, written = {}, 0, 0.0
    for step, seconds in enumerate(step_seconds, start=6):
        clock.now += seconds
        if step >= schedule.next_step:
            announcements += 1
            if schedule.decide(step, is_writing=clock.now < written):
                saved[step], written = clock.now, clock.now + write_seconds
    return saved, announcements


@pytest.mark.parametrize("stride", [1, 14])
def test_checkpoints_come_just_within_the_interval_as_the_speed_changes(monkeypatch, stride):
    compiling = 900
    saved, announcements = simulate(monkeypatch, [compiling] + [1 / 8] * 12000 + [1] * 1600, stride)
    gaps = np.diff([compiling, *saved.values()])
    assert len(gaps) == 5
    assert all(600 - stride <= gap <= 600 for gap in gaps)
    assert all(step % stride == 0 for step in saved)
    assert announcements < 700  # about one in five seconds, for 13,600 steps


def test_a_slow_write_postpones_the_next_checkpoint(monkeypatch):
    saved, _ = simulate(monkeypatch, [1] * 3000, stride=1, write_seconds=1000)
    assert np.diff(list(saved.values())) == pytest.approx([1000, 1000], abs=5)


def test_a_checkpoint_costs_few_announcements(monkeypatch):
    saved, announcements = simulate(monkeypatch, [1 / 5] * 30_100, stride=1)
    assert len(saved) == 10
    assert announcements <= 45 * len(saved)  # Asking every five seconds would take 130.
