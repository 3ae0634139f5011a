"""The bytes of a ring all-reduce, against which every transform compares its traffic."""


def all_reduce_bytes(num_bytes: float, num_learners: int) -> float:
    """Counts what a device sends in a ring all-reduce of `num_bytes`: 2 (n - 1) / n of them."""
    return 2.0 * (num_learners - 1) / num_learners * num_bytes
