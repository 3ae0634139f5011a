"""The definition of a recognizer's features: one value, which training applies and a file stores.

It needs no JAX, so that the runtimes without JAX start quickly. `mel` computes the features in JAX,
and `runtime.transcriber.numpy_front_end` the same ones in NumPy.

Wideband features are those of samples that are rounded to 16 bits, as a corpus stores them. In a
recording that was resampled from a lower rate, that rounding is all that the upper filters see, and
normalization makes it as loud as speech. Unrounded samples would give features unlike training's.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal

from ...core.guards import limits
from ..config.run import TELEPHONE_RATE, DataConfig
from .filter_bank import HOP_SECONDS, STACK

if TYPE_CHECKING:
    import jax

_NORMALIZATIONS = "recording", "running", "side"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Features:
    """What a recognizer's encoder reads: normalized log-mel energies, their deltas, stacked frames.

    Pass it to `open_data`, and train on what its `extract` returns. `save` then stores it, and the
    loaded recognizer computes the same features. The energies are Kaldi's, of 25 ms every 10 ms.

    Attributes:
        sample_rate: in Hz; `open_data` resamples the recordings to it.
        num_filters: mel filters.
        deltas: whether first and second differences over time are appended.
        stack: consecutive frames that are joined into one.
        skip: frames from one stack to the next; by default `stack`.
        normalization: by the mean and variance of the whole "recording", or by "running" ones for
            streaming. A model of `gossamer train` may have those of a conversation's "side".

    Example:
        >>> from gossamer import speech
        >>> features = speech.Features(sample_rate=16000, num_filters=80, deltas=False, stack=1)
        >>> inputs, paddings = jax.jit(features.extract)({"waveform": np.zeros((2, 16000))})
        >>> inputs.shape, features.size, features.frame_seconds
        ((2, 98, 80), 80, 0.01)
    """

    sample_rate: int = 8000
    num_filters: int = 40
    deltas: bool = True
    stack: int = STACK
    skip: int | None = None
    normalization: Literal["recording", "running", "side"] = "recording"

    def __post_init__(self) -> None:
        """Raises `ValueError` for a field out of range."""
        counts = {name: getattr(self, name) for name in ("sample_rate", "num_filters", "stack")}
        for name, count in (counts | {"skip": self.stride}).items():
            if type(count) is not int or count < 1:
                raise ValueError(f"`{name}` must be a positive int, got {count!r}.")
        low, high = limits.MODEL_RATES
        if not low <= self.sample_rate <= high:
            raise ValueError(f"`sample_rate` must be {low} to {high} Hz, got {self.sample_rate}.")
        if not isinstance(self.deltas, bool):
            raise ValueError(f"`deltas` must be True or False, got {self.deltas!r}.")
        if self.normalization not in _NORMALIZATIONS:
            raise ValueError(
                f"`normalization` must be recording or running, got {self.normalization!r}."
            )

    @property
    def size(self) -> int:
        """The number of values in a frame that `extract` returns."""
        return self.stack * (3 if self.deltas else 1) * self.num_filters

    @property
    def stride(self) -> int:
        """Frames of 10 ms from one returned frame to the next: `skip`, or else `stack`."""
        return self.stack if self.skip is None else self.skip

    @property
    def frame_seconds(self) -> float:
        """Seconds from one returned frame to the next."""
        return HOP_SECONDS * self.stride

    def extract(
        self, batch: Mapping[str, Any], augment: Callable[..., Any] | None = None
    ) -> tuple["jax.Array", "jax.Array"]:
        """Computes the features of a batch, in JAX.

        Args:
            batch: of `batches`, or any dictionary with a ``waveform`` ``[..., samples]`` at
                `sample_rate`, and its ``waveform_paddings`` if it is padded.
            augment: for training, ``(energies, paddings) -> (energies, paddings)``. It gets the
                normalized energies ``[..., time, num_filters]``, before deltas and stacking, as
                `drop_and_insert` and `spec_augment` need them.

        Returns:
            Features ``[..., frames, size]`` and their paddings ``[..., frames]``.
        """
        from . import mel

        if self.normalization == "side":
            raise ValueError(
                "only `gossamer train` normalizes by side. In a script, pass "
                '`dataclasses.replace(features, normalization="recording")` to `open_data`.'
            )
        is_wideband = self.sample_rate > TELEPHONE_RATE
        energies, paddings = mel.log_mel(
            mel.round_samples(batch["waveform"]) if is_wideband else batch["waveform"],
            self.sample_rate,
            waveform_paddings=batch.get("waveform_paddings"),
            num_filters=self.num_filters,
        )
        energies = mel.normalize(energies, paddings, self.normalization)
        if augment is not None:
            augmented = augment(energies, paddings)
            if not isinstance(augmented, tuple):  # An array of two rows would unpack too.
                raise TypeError(
                    "`augment` must return the energies and their paddings, as in "
                    "`lambda x, paddings: (speech.spec_augment(key, x, paddings), paddings)`."
                )
            energies, paddings = augmented
        options = {"deltas": self.deltas, "stack": self.stack, "skip": self.stride}
        return mel.assemble(energies, paddings, **options)


FIELDS = tuple(field.name for field in dataclasses.fields(Features))  # `DataConfig` has them too


def read_features(data: DataConfig) -> Features:
    """Returns the features that the data options of a run or of a model's file state."""
    return Features(**{name: getattr(data, name) for name in FIELDS})


def rounds_samples(data: DataConfig) -> bool:
    """Whether the features of a run or of a model's file are those of 16-bit samples."""
    return data.rounds_samples and data.sample_rate > TELEPHONE_RATE


def store_features(data: DataConfig, features: Features) -> DataConfig:
    """Returns the data options with these features."""
    return dataclasses.replace(data, **dataclasses.asdict(features))
