"""Fine-tuning of a pretrained ResNet on few images.

    1. Each training image passes the network once, and with `flip` also mirrored. The feature maps
       after the frozen stages are kept in a temporary file, and the last features in memory.
    2. The last layer is fitted to those features, see `linear_probe`.
    3. The learners train the other stages and the last layer on the kept feature maps.

Batch norm keeps its pretrained statistics, which a few images would estimate worse. A quantized
network is the exception: rounding changes them, so that it trains as one from scratch does.
"""

import functools
import math
import tempfile
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from rich.progress import track

from ..core.quantization.in_layers.layer_variables import CLIPS
from ..core.quantization.in_layers.sites import WEIGHTS, deploy_variables
from ..core.quantization.policy import fake_quantize
from ..core.training import runner
from ..core.training.numbered_batches import NumberedBatches
from . import augmentation, calibration, classifier, framing, linear_probe, recipe
from .config import STAGES, VisionConfig
from .image_data import ImageData
from .loader import Batch
from .models import Network, create
from .pretrained import HEAD
from .recipe import STATISTICS, Start

_IMAGES = 8  # that pass the network together, each with its views
_BATCHES = 4  # that give a quantized network its first statistics, as many as calibrate its clips


def start(
    config: VisionConfig, data: ImageData, variables: dict[str, Any], *, show_progress: bool
) -> Start:
    """Prepares the training of a network from `variables` of `pretrained.read_variables`."""
    num_classes, frozen_stages = len(data.class_names), config.network.frozen_stages
    encode_all = functools.partial(_encode_all, config, data, show_progress=show_progress)
    maps, features = encode_all(create(config.network.name), variables)
    head = linear_probe.fit(features, data.train.labels, num_classes)
    params = variables["params"] | {HEAD: jax.tree.map(jnp.asarray, head)}
    batches = functools.partial(_Batches, config, maps, data.train.labels, num_classes)
    network = classifier.create_network(config.network, num_classes)

    if (policy := network.policy) is not None:
        clips = calibration.calibrate(network, params, batches())
        rounded = {"params": params, CLIPS: clips}
        statistics = calibration.estimate(config, num_classes, rounded, batches(), number=_BATCHES)
        # Rounding and new statistics change the features, so the last layer is fitted again.
        _, features = encode_all(
            network, deploy_variables(policy, rounded | {STATISTICS: statistics})
        )
        head = linear_probe.fit(features, data.train.labels, num_classes)
        params = params | {HEAD: jax.tree.map(jnp.asarray, head)}
        clips = clips | {WEIGHTS: fake_quantize(policy).init(params)}
        loss = recipe.loss_function(config, network)
        return Start(loss, {"params": params, CLIPS: clips}, statistics, batches)

    # The frozen stages are no part of the training's state; their outputs are in `maps`.
    trained = {name: x for name, x in params.items() if _find_stage(name) > frozen_stages}
    frozen = {name: x for name, x in params.items() if name not in trained}
    loss = functools.partial(_upper_loss, config, network, jax.device_get(variables[STATISTICS]))
    kept = {"params": frozen, STATISTICS: variables[STATISTICS]}
    return Start(loss, {"params": trained}, {}, batches, kept)


def _find_stage(layer: str) -> int:
    """Numbers a layer by its stage: "layer3.1" has 3, the stem 1, and the last layer the most."""
    if layer == HEAD:
        return STAGES + 1
    return int(layer.removeprefix("layer").partition(".")[0]) if layer.startswith("layer") else 1


def _upper_loss(
    config: VisionConfig, network: Network, statistics: Any, variables: Any, batch: Any, key: Any
) -> tuple[jax.Array, Any]:
    """Computes the loss from the feature maps after the frozen stages; see `recipe`."""
    del key  # A ResNet has no dropout.
    variables = variables | {STATISTICS: statistics}
    logits: Any = network.apply(variables, batch["images"], start=config.network.frozen_stages)
    value, metrics = recipe.score_batch(config, logits, batch["targets"])
    return value, (metrics, {})


def _encode_all(
    config: VisionConfig, data: ImageData, network: Network, variables: Any, *, show_progress: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Passes all views of the training images through a network.

    Returns:
        The feature maps after the frozen stages, ``[images, views, height, width, channels]`` in
        float16, and the inputs of the last layer, ``[images, views, channels]``.
    """
    size = config.data.size
    encode = functools.partial(_encode, network, config.network.frozen_stages, variables)
    total, num_views = len(data.train), 2 if config.data.changes.flip else 1
    views = jax.ShapeDtypeStruct((_IMAGES, num_views, size, size, 3), np.float32)
    map_shape, feature_shape = (x.shape[1:] for x in jax.eval_shape(encode, views))
    padded = _IMAGES * math.ceil(total / _IMAGES)  # so that one program serves all batches
    features = np.zeros((padded, *feature_shape), np.float32)

    console = runner.console()
    starts = track(
        range(0, total, _IMAGES),
        f"reading {total} images",
        console=console,
        transient=True,
        disable=not (show_progress and console.is_terminal),
    )
    with tempfile.TemporaryFile() as file:
        for first in starts:
            # The last image fills up the batch.
            indices = np.minimum(np.arange(first, first + _IMAGES), total - 1).tolist()
            images = (data.scale.before_framing(data.train.read(i)) for i in indices)
            pixels = np.stack([framing.frame(image, config) for image in images])
            # [images, views, size, size, 3]; the second view is the mirror image.
            pixels = np.stack([pixels, pixels[:, :, ::-1]][:num_views], axis=1)
            maps, pooled = encode(data.scale.after_framing(pixels))
            features[first : first + _IMAGES] = pooled
            file.write(np.asarray(maps).tobytes())  # which reports a full disk, as a map would not
        file.flush()
        # The mapping outlives the file's descriptor.
        return np.memmap(file, np.float16, "r", shape=(total, *map_shape)), features[:total]


@jax.jit(static_argnums=(0, 1))
def _encode(
    network: Any, frozen_stages: int, variables: Any, views: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Computes both results of `_encode_all` for ``[images, views, size, size, 3]``."""
    maps = views.reshape(-1, *views.shape[2:])
    if frozen_stages:
        maps = network.apply(variables, maps, stop=frozen_stages)
    features = network.apply(variables, maps, start=frozen_stages, stop=STAGES).mean((1, 2))
    if frozen_stages == STAGES:  # The last layer needs no more than the mean.
        maps = features[:, None, None]
    leading = views.shape[:2]
    return maps.reshape(*leading, *maps.shape[1:]).astype("f2"), features.reshape(*leading, -1)


class _Batches(NumberedBatches):
    """Batches of kept feature maps, laid out as by `loader`; an epoch has each view once."""

    def __init__(
        self, config: VisionConfig, maps: np.ndarray, labels: np.ndarray, num_classes: int
    ):
        self._config, self._num_classes = config, num_classes
        self._maps = maps.reshape(-1, *maps.shape[2:])  # [images * views, height, width, channels]
        self._labels = np.repeat(labels, maps.shape[1])

    def load(self, number: int) -> Batch:
        """See `NumberedBatches.load`."""
        config, total = self._config, len(self._maps)
        batch_size = config.data.batch_size
        # A batch runs on into the next epochs, so that it may be larger than the data.
        epoch, offset = divmod(number * batch_size, total)
        epochs = range(epoch, epoch + math.ceil((offset + batch_size) / total))
        # Seeded by the epoch, so that any batch can be made without those before it.
        orders = [np.random.default_rng([config.seed, 0, x]).permutation(total) for x in epochs]
        chosen = np.concatenate(orders)[offset : offset + batch_size]

        maps = np.asarray(self._maps[chosen], np.float32)
        targets = np.eye(self._num_classes, dtype=np.float32)[self._labels[chosen]]
        if alpha := config.data.changes.mixup:
            generator = np.random.default_rng([config.seed, 1, number])
            maps, targets = augmentation.mixup(maps, targets, alpha, generator)
        batch = {"images": maps, "targets": targets}
        return {k: x.reshape(config.learners.number, -1, *x.shape[1:]) for k, x in batch.items()}
