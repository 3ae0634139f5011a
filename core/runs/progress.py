"""Progress output of a run: a live line in a terminal, plain lines in a log.

In a terminal or a notebook `Display` draws one bar with step, loss, learning rate, steps per
second, time left and the last validation.  Elsewhere, as in the log of a cluster job, it prints one
line per log interval. Speed excludes the first step, validations and compilation (once per batch
shape). Everything goes to standard error.

The mark is the progress and the time at the start of the interval over which speed is measured.
"""

import datetime
import importlib.util
import math
import time
from collections.abc import Mapping
from typing import Any

from ..guards import texts

# Waiting for data is reported from this fraction and this many seconds on; less may be noise.
_NOTABLE_WAIT, _NOTABLE_SECONDS = 0.2, 0.5
COMPILES = "compiling"
COMPILED = ("/jax/core/compile/backend_compile", "/jax/core/compile/jaxpr_to_mlir")  # events of JAX


class Display:
    """Shows the progress of a run; a context manager.

    Args:
        total: number of steps of the whole run.
        start: number of steps finished before.
        enabled: False shows nothing at all.
        console: a `rich.console.Console` to write to; the default is standard error.

    Example:
        >>> from gossamer.core.runs.progress import Display
        >>> with Display(100) as display:
        ...     display.advance(1)
        ...     display.report(1, {"loss": 2.5})
    """

    def __init__(self, total: int, *, start: int = 0, enabled: bool = True, console=None):
        """Stores the options; nothing is shown before the context is entered."""
        self._total = total
        self._start = start
        self._enabled = enabled
        self._console = console
        self._bar = None
        self._validation = ""
        self._waited = 0.0  # seconds since the mark

    def __enter__(self) -> "Display":
        """Starts timing JAX's compilations, and shows the bar, or else a first log line."""
        if not self._enabled:
            self._console = None
            return self
        import rich.console  # Imported here because a silent run does not need it.
        from jax import monitoring

        self._compiling = 0.0  # seconds since the mark
        monitoring.register_event_duration_secs_listener(self._note_compilation)
        self._console = self._console or rich.console.Console(stderr=True)
        self._mark = (self._start, time.monotonic())  # the step and time from which speed counts
        if _can_draw(self._console):
            self._bar = _make_bar(self._console)
            self._task = self._bar.add_task(
                "training", total=self._total, completed=self._start, metrics=COMPILES, speed=""
            )
            self._bar.start()
        elif self._start < self._total:
            self.say(f"step {self._start}/{self._total}  {COMPILES}")
        return self

    def __exit__(self, *exception) -> None:
        """Stops the bar and the timing of compilations."""
        if self._bar is not None:
            self._bar.stop()
        if self._enabled:
            from jax import monitoring

            monitoring.unregister_event_duration_listener(self._note_compilation)

    def advance(self, step: int) -> None:
        """Records that `step` steps are finished."""
        if step == self._start + 1:  # The first step includes compilation, so speed counts from it.
            self._start_interval(step)
        if self._bar is not None:
            self._bar.update(self._task, completed=step)
            if step == self._start + 1:
                self._bar.update(self._task, metrics="")  # removes the word "compiling"

    def note_wait(self, seconds: float) -> None:
        """Records that the devices have waited for a batch."""
        self._waited += seconds

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        """Shows the metrics of a log line, and the speed since the one before."""
        if not self._enabled:
            return
        shown = _format(metrics, ("loss", "learning_rate")) + self._validation
        # The fraction of the time since the last report that was spent waiting for batches.
        waiting = self._waited / max(time.monotonic() - self._mark[1], 1e-9)
        if waiting >= _NOTABLE_WAIT and self._waited >= _NOTABLE_SECONDS:
            shown += f"  waits for data {waiting:.0%} of the time"
        rate = self._rate(step)
        speed = "" if rate is None else f"{rate:.3g} steps/s"
        if self._bar is not None:
            self._bar.update(self._task, metrics=shown, speed=speed)
        else:
            line = f"step {step}/{self._total}  {shown}"
            if rate is not None:
                left = datetime.timedelta(seconds=round((self._total - step) / rate))
                line += f"  {speed}  {left} left"
            self.say(line)

    def report_validation(self, step: int, metrics: Mapping[str, float]) -> None:
        """Shows the metrics of a validation, and keeps them in view."""
        if not self._enabled:
            return
        self._validation = "  validation: " + _format(metrics, metrics)
        self.say(f"step {step}/{self._total}{self._validation}")
        self._start_interval(step)  # Speed excludes the time of the validation.

    def say(self, line: str) -> None:
        """Prints one line, above the bar where there is one."""
        if self._console is not None:
            self._console.out(texts.visible(line), highlight=False)

    def _rate(self, step: int) -> float | None:
        """Ends the current interval; returns its steps per second, or None if it had no steps."""
        start_step, start_time = self._mark
        compile_seconds = self._compiling
        self._start_interval(step)  # moves the mark to the present
        if step == start_step:
            return None
        _, end_time = self._mark
        seconds = end_time - start_time
        # Compilation does not count as training time. But steps that were queued before it run
        # meanwhile, so at least a tenth of the interval counts.
        training_seconds = max(seconds - compile_seconds, seconds / 10, 1e-9)
        return (step - start_step) / training_seconds

    def _start_interval(self, step: int) -> None:
        """Starts a new interval for measuring speed, compilation time and data waits."""
        self._mark, self._compiling, self._waited = (step, time.monotonic()), 0.0, 0.0

    def _note_compilation(self, event: str, duration_secs: float, **_) -> None:
        if event.startswith(COMPILED):
            self._compiling += duration_secs


class Amount:
    """Shows the progress of work other than training steps; a context manager.

    Args:
        total: the amount of work.
        unit: the name of its unit.
        console: a `rich.console.Console` to write to; the default is standard error.
        lines: how many a log gets, where no bar can be drawn.
        time_left: whether these lines estimate it, as the bar does.
        patience: seconds without a line, after which the log gets one at the next report.

    Example:
        >>> from gossamer.core.runs.progress import Amount
        >>> with Amount(2.5, "hours") as amount:
        ...     amount.report(0.5, "620 utterances")
    """

    LINES = 20  # of a log

    def __init__(
        self,
        total: float,
        unit: str,
        *,
        console=None,
        lines: int = LINES,
        time_left: bool = False,
        patience: float = math.inf,
    ):
        """Stores the options; nothing is shown before the context is entered."""
        self._patience, self._last_line_time = patience, time.monotonic()
        self._num_log_lines, self._shows_time_left = lines, time_left
        self._mark: tuple[float, float] | None = None  # the first amount reported, and when
        self._total, self._unit, self._console = total, unit, console
        self._bar, self._lines, self._done = None, 0, 0

    def __enter__(self) -> "Amount":
        """Starts a live bar if the console can redraw one."""
        import rich.console
        from rich import progress

        self._console = self._console or rich.console.Console(stderr=True)
        if _can_draw(self._console):
            self._bar = progress.Progress(
                progress.BarColumn(bar_width=None),
                progress.TextColumn("{task.description}", markup=False),
                progress.TimeRemainingColumn(elapsed_when_finished=True),
                console=self._console,
            )
            self._task = self._bar.add_task("", total=self._total)
            self._bar.start()
        return self

    def __exit__(self, *exception) -> None:
        if self._bar is not None:
            self._bar.stop()

    def advance(self, more: float) -> None:
        """Adds to the amount done."""
        self.report(self._done + more)

    def report(self, done: float, note: str = "") -> None:
        """Sets the amount done; without a bar, prints lines at equal fractions of the total."""
        self._done = done
        self._mark = self._mark or (done, time.monotonic())  # The pace counts from the first call.
        shown = f"{done}" if isinstance(done, int) else f"{done:.2f}"
        line = f"{shown} of {self._total:g} {self._unit}  {note}".rstrip()
        if self._bar is not None:
            self._bar.update(self._task, completed=done, description=texts.one_line(line))
        elif self._console is not None and self._is_line_due():
            # The total has `_num_log_lines` equal parts; this many are done and reported.
            self._lines = int(done / self._total * self._num_log_lines)
            self._last_line_time = time.monotonic()
            self._console.out(texts.visible(line + self._describe_time_left()), highlight=False)

    def _is_line_due(self) -> bool:
        """Whether a log, which has no live bar, should get the next progress line.

        With 20 lines in all, one is due after each further 5% of the work, and also whenever
        `patience` seconds have passed without one.
        """
        if not self._total:  # There is no work, and so no share of it.
            return False
        next_part = self._lines + 1
        # This is done / total >= next_part / num_log_lines, without rounding in a division.
        is_next_part_done = self._done * self._num_log_lines >= next_part * self._total
        return is_next_part_done or time.monotonic() - self._last_line_time >= self._patience

    def _describe_time_left(self) -> str:
        """Describes the time that the rest takes at the pace so far; empty if that is unknown."""
        assert self._mark is not None
        first_done, first_time = self._mark  # at the first report
        has_pace = self._lines > 0  # In the first part of the work, compilation distorts it.
        is_under_way = first_done < self._done < self._total
        if not (self._shows_time_left and has_pace and is_under_way):
            return ""
        seconds_per_unit = (time.monotonic() - first_time) / (self._done - first_done)
        seconds_left = round(seconds_per_unit * (self._total - self._done))
        return f"  {datetime.timedelta(seconds=seconds_left)} left"


def _can_draw(console: Any) -> bool:
    """Whether a bar can be redrawn, which in a notebook needs ipywidgets."""
    if console.is_jupyter:
        return importlib.util.find_spec("ipywidgets") is not None
    return console.is_terminal


def _make_bar(console):
    """Returns a `rich` bar with the columns steps done, bar, speed, time left and metrics."""
    from rich import progress

    return progress.Progress(
        progress.MofNCompleteColumn(),
        progress.BarColumn(bar_width=None),
        progress.TextColumn("{task.fields[speed]}"),
        progress.TimeRemainingColumn(elapsed_when_finished=True),
        progress.TextColumn("{task.fields[metrics]}", markup=False),
        console=console,
    )


def _format(metrics: Mapping[str, float], names) -> str:
    """Those metrics of `names` that exist, as "name value" to four digits, on one line."""
    shown = ((name.replace("_", " "), metrics[name]) for name in names if name in metrics)
    return "  ".join(f"{name} {x:.4g}" if math.isfinite(x) else f"{name} {x}" for name, x in shown)
