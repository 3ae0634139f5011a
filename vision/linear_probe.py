"""The last layer of a pretrained network, fitted to its features in closed form.

Linear discriminant analysis takes each class for a Gaussian with its own mean m_c and a common
covariance S. With equally likely classes, the logits are

    logit_c(x) = x^T S^-1 m_c - m_c^T S^-1 m_c / 2.

Few images estimate S badly, so it is shrunk toward a multiple of the identity. Such logits are far
too sure of themselves; their scale is chosen by cross-validation.

References:
    A. Kumar et al., "Fine-Tuning can Distort Pretrained Features and Underperform
        Out-of-Distribution", 2022, arXiv:2202.10054 (first fit the last layer, then fine-tune).
"""

import numpy as np
from scipy import special

_SHRINKAGE = 0.6  # the best of 0.3, 0.6, 0.8 and 0.95 on development images of CIFAR-10
_FOLDS = 5
_FACTORS = np.geomspace(1e-4, 1, 81)  # of the logits, among which cross-validation chooses
_SMOOTHING = 0.01  # of labels there, so that the factor stays finite where no image is mistaken
_MIN_VARIANCE = 1e-3  # as a share of that between all features, where classes have no spread


def fit(features: np.ndarray, labels: np.ndarray, num_classes: int) -> dict[str, np.ndarray]:
    """Fits a dense layer whose softmax is calibrated.

    Args:
        features: ``[images, views, channels]``.
        labels: ``[images]``, with every class at least once.
        num_classes: the number of logits.

    Returns:
        "kernel" ``[channels, classes]`` and "bias" ``[classes]``, in float32.
    """
    features = features.astype(np.float64)
    kernel, bias = _discriminate(features, labels, num_classes)
    factor, _ = _choose_factor(features, labels, num_classes)
    return {"kernel": (factor * kernel).astype("f4"), "bias": (factor * bias).astype("f4")}


def cross_validate(features: np.ndarray, labels: np.ndarray, num_classes: int) -> np.ndarray:
    """Computes each image's cross entropy ``[images]`` under a `fit` that has not seen it."""
    _, losses = _choose_factor(features.astype(np.float64), labels, num_classes)
    return losses


def _discriminate(
    features: np.ndarray, labels: np.ndarray, num_classes: int
) -> tuple[np.ndarray, np.ndarray]:
    """Solves for the kernel and the bias of linear discriminant analysis with shrinkage."""
    channels = features.shape[-1]
    # [classes, channels]
    means = np.stack([features[labels == c].mean((0, 1)) for c in range(num_classes)])
    residuals = (features - means[labels, None]).reshape(-1, channels)
    covariance = residuals.T @ residuals / len(residuals)
    # Few images estimate the covariance badly, so it is shrunk toward their mean variance.
    variance = max(np.trace(covariance) / channels, _MIN_VARIANCE * features.var(), 1e-12)
    shrunk = (1 - _SHRINKAGE) * covariance + _SHRINKAGE * variance * np.eye(channels)
    # Measured from the center, the logits lose a large common part, which rounding would blur.
    center = means.mean(0)
    kernel = np.linalg.solve(shrunk, (means - center).T)  # [channels, classes]
    return kernel, -np.sum((means + center).T * kernel, axis=0) / 2


def _choose_factor(
    features: np.ndarray, labels: np.ndarray, num_classes: int
) -> tuple[float, np.ndarray]:
    """Finds the factor of logits with the least cross entropy on images that are left out.

    Returns:
        The factor, and the cross entropy of each image with it.
    """
    folds = np.full(len(labels), -1)  # The only image of a class is never left out.
    for label in np.flatnonzero(np.bincount(labels) > 1):
        members = np.flatnonzero(labels == label)
        # Each class is dealt evenly into the folds.
        folds[members] = np.arange(len(members)) % _FOLDS
    logits = np.zeros((len(labels), num_classes))
    for fold in np.unique(folds[folds >= 0]):
        is_out = folds == fold
        kernel, bias = _discriminate(features[~is_out], labels[~is_out], num_classes)
        # Of the first view, which is not mirrored.
        logits[is_out] = features[is_out, 0] @ kernel + bias
    targets = (1 - _SMOOTHING) * np.eye(num_classes)[labels] + _SMOOTHING / num_classes
    # [factors, images]
    losses = [-np.sum(targets * special.log_softmax(x * logits, axis=-1), -1) for x in _FACTORS]
    best = int(np.argmin(np.sum(losses, axis=1)))
    return float(_FACTORS[best]), losses[best]
