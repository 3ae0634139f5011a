"""The network interface of the searches, and its ONNX Runtime implementation.

A `Runnable` is an encoder, predictor, joiner or language model in any runtime. The axis `rows` has
one entry per hypothesis, and `E` is the size of an encoder vector.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from ....core.guards import extras, outside
from .folder import ExportError


class Runnable(Protocol):
    """A network: arrays by name in, arrays in order out."""

    @property
    def inputs(self) -> Mapping[str, Sequence[Any]]:
        """The shape of each input by its name; dynamic dimensions are named."""
        ...

    @property
    def outputs(self) -> Mapping[str, Sequence[Any]]:
        """The shape of each output by its name, in the order of the results."""
        ...

    def __call__(self, **inputs: np.ndarray) -> Sequence[Any]:
        """Runs the network."""
        ...


class BatchEncoder(NamedTuple):
    """An encoder, as a `Runnable`, that can also take several whole recordings at once."""

    inputs: Mapping[str, Sequence[Any]]
    outputs: Mapping[str, Sequence[Any]]
    run: Callable[..., Sequence[np.ndarray]]
    run_all: Callable[[list[np.ndarray]], list[np.ndarray]]
    """From features ``[time, size]`` of each recording, at least one frame, to ``[frames, E]``."""

    def __call__(self, **inputs: np.ndarray) -> Sequence[np.ndarray]:
        """Runs the network on one recording, or on a part of it."""
        return self.run(**inputs)


class Network:
    """A network in a file.

    Args:
        path: of its ONNX file.
        threads: processor cores that it may use.

    Raises:
        ExportError: if ONNX Runtime cannot run the file.
    """

    def __init__(self, path: str | os.PathLike, *, threads: int = 1):
        """Opens a CPU session, and reads the names and shapes of its inputs and outputs."""
        outside.switch_off_reports()  # telemetry, before the import reads its switches
        with extras.needed("export"):
            import onnxruntime  # only ONNX exports need it

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        options.inter_op_num_threads = 1
        options.log_severity_level = 3  # errors
        try:
            self._session = onnxruntime.InferenceSession(  # its paths must be UTF-8, so pass bytes
                Path(path).read_bytes(), options, providers=["CPUExecutionProvider"]
            )
        except Exception as error:  # ONNX Runtime has many kinds, none of them public
            raise ExportError(
                f"{os.fspath(path)}: ONNX Runtime {onnxruntime.__version__} cannot run it "
                f"({str(error).splitlines()[0]}); install a newer one, or export again."
            ) from error
        self.inputs = {node.name: node.shape for node in self._session.get_inputs()}
        self.outputs = {node.name: node.shape for node in self._session.get_outputs()}

    def __call__(self, **inputs: np.ndarray) -> Sequence[Any]:
        """Runs the network."""
        return self._session.run(None, inputs)


class StepNetwork:
    """A network stepped label by label: tokens and states in, a vector and states out."""

    def __init__(self, network: Runnable):
        """Wraps a predictor or language model, and reads its sizes from its declared shapes.

        The network takes `tokens` ``[rows]`` and any number of recurrent states ``[rows, size]``.
        It returns a vector ``[rows, width]`` first (a predictor's input to the joiner, or a
        language model's log probabilities), then the next states in the order of its inputs. A
        search allocates its cache from `sizes`, one for each state, and `width`.
        """
        self._network = network
        self.state_names = [name for name in network.inputs if name != "tokens"]
        self.sizes = [network.inputs[name][1] for name in self.state_names]
        self.width = next(iter(network.outputs.values()))[1]  # of the vector

    def __call__(
        self, tokens: np.ndarray, states: Sequence[np.ndarray]
    ) -> tuple[np.ndarray, Sequence[np.ndarray]]:
        """Consumes one label per row.

        Args:
            tokens: ``[rows]`` int64; 0 is the start.
            states: ``[rows, size]`` each.

        Returns:
            ``[rows, width]``, and the next states.
        """
        named = dict(zip(self.state_names, states, strict=True))
        output, *states = self._network(tokens=tokens, **named)
        return output, states
