"""Prefetching of an iterator's items, without changing their order or that of its errors."""

import collections
from collections.abc import Callable, Iterator


class Prefetcher[Item]:
    """Prefetches up to `number` items; the first are read in the constructor.

    An error of the source is raised only after all items that came before it.

    Args:
        items: the source.
        number: the maximum number of buffered items.
        is_wanted: returns whether to prefetch another item at this moment.
    """

    def __init__(self, items: Iterator[Item], number: int, is_wanted: Callable[[], bool]):
        self._items, self._number, self._is_wanted = items, number, is_wanted
        self._ready: collections.deque[Item] = collections.deque()
        self._end: Exception | None = None  # `StopIteration`, or an error
        self._read_ahead(number)

    @property
    def has_read_all(self) -> bool:
        """Whether its source has ended."""
        return self._end is not None

    def __iter__(self) -> Iterator[Item]:
        return self

    def __next__(self) -> Item:
        """Returns the next item and refills the buffer; raises the source's error at its end."""
        # `_end` is None until the source has raised, be it `StopIteration` or an error.
        if not self._ready and self._end is None:
            self._read()  # this item is needed, whatever `is_wanted` says
        self._read_ahead(self._number + 1)  # one more, since one is about to be returned
        if self._ready:
            return self._ready.popleft()
        # The source's error is raised once; later calls find the iterator exhausted.
        end, self._end = self._end, StopIteration()
        assert end is not None
        raise end

    def _read_ahead(self, number: int) -> None:
        """Buffers items until there are `number`, the source ends, or `is_wanted` is false."""
        while self._end is None and len(self._ready) < number and self._is_wanted():
            self._read()

    def _read(self) -> None:
        """Buffers the source's next item, or stores its exception in `_end` to raise it later."""
        try:
            self._ready.append(next(self._items))
        except Exception as end:  # `StopIteration` too
            self._end = end
