"""Tables as plain text."""

from collections.abc import Collection, Sequence

from ..guards import texts


def align(rows: Sequence[Sequence[str]], *, right: Collection[int] = ()) -> str:
    """Rows of cells as lines with aligned columns.

    Args:
        rows: cells, the same number in each row; the first row is the header.
        right: indices of the right-aligned columns, such as numbers.
    """
    rows = [[texts.one_line(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = (
            f"{cell:{'>' if index in right else '<'}{widths[index]}}"
            for index, cell in enumerate(row)
        )
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)
