"""Single operations, each of which draws its operands and options at random.

Each function of `OPERATIONS` takes a `Draw`, and returns a function of the batch and of the arrays
that it has picked, or None if the arrays do not suit it.
"""

import string

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

BATCH, CLASSES = 24, 4
THRESHOLD = 0.123  # away from the zeros and other ties that rounding could break either way


class Draw:
    """Picks among the arrays of a program so far, by their shapes.

    In a `separable` program a dimension of length `BATCH` is that of the examples. No example meets
    another there but in a sum or an extreme, so each belongs to one node from start to end.
    """

    def __init__(self, generator, shapes, separable):
        self.generator, self.shapes, self.separable = generator, shapes, separable
        self.picked = []

    def choice(self, options):
        options = list(options)
        return options[self.generator.integers(len(options))]

    def array(self, fits=lambda shape: True):
        """Picks an operand, rather a recent one, and returns its shape."""
        fitting = [index for index, shape in enumerate(self.shapes) if fits(shape)]
        if not fitting:
            raise LookupError
        odds = np.array([1.0 + 3 * (index >= len(self.shapes) - 2) for index in fitting])
        self.picked.append(int(self.generator.choice(fitting, p=odds / odds.sum())))
        return self.shapes[self.picked[-1]]

    def summary(self):
        """Picks an operand that may be rearranged at will."""
        return self.array(lambda shape: not self.separable or BATCH not in shape)

    def axis(self, shape):
        """Picks an axis along which elements may be moved or mixed."""
        axes = [axis for axis, length in enumerate(shape) if not self.separable or length != BATCH]
        if not axes:
            raise LookupError
        return self.choice(axes)

    def indices(self, length):
        """Returns a function from the batch to `length` indices, and the bound of those."""
        fixed = self.generator.integers(0, CLASSES, length)
        kinds = [(lambda batch: fixed, CLASSES)]
        if length == BATCH:
            kinds += 2 * [
                (lambda batch: batch["labels"], CLASSES),
                (lambda batch: batch["graphs"], BATCH // 2),
                (lambda batch: jnp.arange(BATCH) // 2, BATCH // 2),
            ]
        return self.choice(kinds)

    def before_sum(self, length):
        """Returns what an array goes through before it is summed along an axis of this length.

        The gradient of a plain sum is the same for all examples, and so belongs to no node.
        """
        return jnp.sin if self.separable and length == BATCH else lambda x: x


def align(shape, onto):
    """Returns a function that broadcasts arrays of `shape` against `onto`, or None."""
    free, targets = list(enumerate(onto)), []
    for length in shape:
        match = next((pair for pair in reversed(free) if pair[1] == length), None)
        if match is None:
            return None
        free.remove(match)
        targets.append(match[0])
    return lambda x: jnp.expand_dims(x.transpose(np.argsort(targets)), [axis for axis, _ in free])


def has_axes(shape):
    return bool(shape)


def elementwise(draw):
    draw.array()
    function = draw.choice(
        [
            jnp.tanh,
            jnp.cos,
            jnp.square,
            jnp.negative,
            lambda x: 0.5 * x + 0.3,
            lambda x: 1 / (2 + x * x),
            lambda x: jax.nn.relu(x - THRESHOLD),
        ]
    )
    return lambda batch, x: function(x)


def pairwise(draw):
    first = draw.array()
    aligned = align(draw.array(lambda shape: align(shape, first)), first)
    function = draw.choice(
        [
            *(2 * [jnp.add, jnp.multiply]),
            jnp.subtract,
            lambda x, y: x / (1 + y * y),
            lambda x, y: y / (2 + jnp.sin(x)),
            lambda x, y: jnp.where(y > THRESHOLD, x, y),
            lambda x, y: jnp.maximum(x + THRESHOLD, y),
        ]
    )
    return lambda batch, x, y: function(x, aligned(y))


def product(draw):
    """Contracts one axis of two arrays; a further common axis may be a batch of products."""
    left = draw.array(has_axes)
    axis = draw.choice(range(len(left)))
    right = draw.array(lambda shape: left[axis] in shape)
    ours, theirs = list(string.ascii_lowercase[: len(left)]), list("uvwxyz"[: len(right)])
    contracted = theirs[right.index(left[axis])] = ours[axis]
    if left[axis] != BATCH and BATCH in left and BATCH in right and draw.choice([0, 1, 1]):
        theirs[right.index(BATCH)] = ours[left.index(BATCH)]
    kept = [letter for letter in dict.fromkeys(ours + theirs) if letter != contracted]
    formula = f"{''.join(ours)},{''.join(theirs)}->{''.join(kept)}"
    return lambda batch, x, y: jnp.einsum(formula, x, y) / np.sqrt(left[axis])


def reduction(draw):
    shape = draw.array(has_axes)
    axis = draw.choice([None, *range(len(shape)), *range(len(shape))])
    prepare = draw.before_sum(BATCH if axis is None and BATCH in shape else shape[axis or 0])
    function = draw.choice(
        [
            *(2 * [jnp.mean, lambda x, axis: x.sum(axis) / 4]),
            jnp.max,
            jnp.var,
            jax.nn.logsumexp,
            lambda x, axis: (x > THRESHOLD).sum(axis) / 4,
        ]
    )
    return lambda batch, x: function(prepare(x), axis)


def segments(draw):
    length = draw.array(has_axes)[0]
    (indices, number), prepare = draw.indices(length), draw.before_sum(length)
    return lambda batch, x: jax.ops.segment_sum(prepare(x), indices(batch), number) / 2


def scatter(draw):
    """Adds to, or writes into, an array that may be a weight or an earlier sum; or counts."""
    length, *rest = draw.array(has_axes)
    if draw.separable and BATCH in rest:
        return None
    draw.summary()
    (indices, number), prepare = draw.indices(length), draw.before_sum(length)

    def add(batch, x, start):
        return jnp.resize(start, (number, *rest)).at[indices(batch)].add(prepare(x) / 2)

    def count(batch, x, start):
        signs = jnp.resize(start > THRESHOLD, (number, *rest)).astype(int)
        return signs.at[indices(batch)].add((x > THRESHOLD).astype(int)) / 4

    def write(batch, x, start):
        return x.at[length // 2].set(jnp.resize(start, tuple(rest)))

    return draw.choice([add, add, count] if draw.separable else [add, add, count, write])


def lookup(draw):
    """Gives each example a row of a table, such as the sum of its graph, and joins the two."""
    table = draw.summary()
    rows = draw.array(lambda shape: shape[:1] == (BATCH,))
    (indices, number), join = draw.indices(BATCH), draw.choice([jnp.add, jnp.multiply])
    shape = (number, *rows[1:])

    def function(batch, entries, x):
        entries = entries if table == shape else jnp.resize(entries, shape)
        return join(entries[indices(batch)], x)

    return function


def gather(draw):
    """Takes elements by fixed indices, or by the ranks or the largest of another array."""
    shape = draw.array(has_axes)
    axis = draw.axis(shape)
    draw.array(lambda other: other == shape)
    fixed = draw.generator.integers(0, shape[axis], shape[axis])
    # A slope along the axis parts equal elements, whose order rounding would decide.
    slope = np.expand_dims(
        1e-6 * np.arange(shape[axis]), np.delete(range(len(shape)), axis).tolist()
    )
    return draw.choice(
        [
            lambda batch, x, y: jnp.take(x, fixed, axis),
            lambda batch, x, y: jnp.take_along_axis(x, (y + slope).argsort(axis), axis),
            lambda batch, x, y: jnp.take_along_axis(
                x, (y + slope).argmax(axis, keepdims=True), axis
            ),
            lambda batch, x, y: jnp.sort(x + slope, axis),
        ]
    )


def along_axis(draw):
    shape = draw.array(has_axes)
    axis = draw.axis(shape)
    length = shape[axis]
    padding = [(1, 2) if i == axis else (0, 0) for i in range(len(shape))]
    function = draw.choice(
        [
            lambda x: jnp.cumsum(x, axis) / 4,
            lambda x: jnp.flip(x, axis),
            lambda x: jnp.roll(x, 1, axis),
            lambda x: jax.nn.softmax(x, axis),
            lambda x: jnp.pad(x, padding),
            lambda x: jnp.repeat(x, 2, axis),
            lambda x: lax.slice_in_dim(x, length // 2, length, axis=axis),
            lambda x: lax.slice_in_dim(x, 0, length, 2, axis),
        ]
    )
    return lambda batch, x: function(x)


def reshape(draw):
    shape = draw.summary()
    size = int(np.prod(shape))
    first = draw.choice(n for n in range(1, size + 1) if size % n == 0)
    new_shape = draw.choice([(size,), (first, size // first), shape[::-1]])
    return lambda batch, x: x.reshape(new_shape)


def transpose(draw):
    order = draw.generator.permutation(len(draw.array(lambda shape: len(shape) > 1)))
    return lambda batch, x: x.transpose(order)


def concatenate(draw):
    shape = draw.array()
    draw.array(lambda other: other == shape)
    if not shape or draw.choice([False, True]):
        axis = draw.choice(range(len(shape) + 1))
        return lambda batch, x, y: jnp.stack([x, y], axis)
    axis = draw.axis(shape)
    return lambda batch, x, y: jnp.concatenate([x, y], axis)


def scan(draw):
    """Scans along any axis, from a start that may be a weight or an earlier sum."""
    shape = draw.array(has_axes)
    axis = draw.choice(range(len(shape)))
    sliced = shape[:axis] + shape[axis + 1 :]
    aligned = align(draw.array(lambda other: align(other, sliced)), sliced)
    rules = [
        lambda carry, row, other: carry + jnp.sin(row) / 4,
        lambda carry, row, other: carry + row * other / 4,
        lambda carry, row, other: carry / 2 + row,
        lambda carry, row, other: jnp.tanh(carry) * other + row,
    ]
    only_sums = draw.separable and shape[axis] == BATCH
    rule = rules[0] if only_sums else draw.choice(rules)
    gives_all = not only_sums and draw.choice([False, True])

    def function(batch, x, other):
        other = jnp.broadcast_to(aligned(other), sliced)

        def advance(carry, row):
            carry = rule(carry, row, other)
            return carry, carry if gives_all else None

        last, every = lax.scan(advance, other, jnp.moveaxis(x, axis, 0))
        return every if gives_all else last

    return function


def branch(draw):
    shape = draw.array()
    draw.array(lambda other: other == shape)
    draw.summary()
    options = [lambda x, y: x, lambda x, y: y, jnp.add, jnp.multiply, lambda x, y: jnp.sin(x)]
    first, second = draw.choice(options), draw.choice(options)
    return lambda batch, x, y, z: lax.cond(z.ravel()[0] > THRESHOLD, first, second, x, y)


def without_gradient(draw):
    """Stops the gradient, perhaps before a loop whose length depends on an array."""
    if draw.separable:
        return None
    shape = draw.array()
    draw.array(lambda other: other == shape)
    draw.array()

    def loop(batch, *arrays):
        x, y, z = lax.stop_gradient(arrays)
        return lax.fori_loop(0, 1 + (z.mean() > THRESHOLD), lambda _, carry: carry / 2 + y, x)

    return draw.choice([loop, lambda batch, x, y, z: lax.stop_gradient(x) * y])


OPERATIONS = [
    *(3 * [pairwise, product, reduction]),
    *(2 * [elementwise, segments, lookup]),
    *(scatter, gather, along_axis, reshape, transpose, concatenate, scan, branch, without_gradient),
]
