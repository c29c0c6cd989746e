"""Prints tables that fit a terminal without truncating names or numbers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from p2pkv.server.monitoring.formatting import printable

GAP = 2
"""The number of spaces between two columns."""
PROSE_WIDTH_MIN = 20
"""The minimum width to which a table's ``prose`` column is wrapped."""


class FittedTable:
    """A table for Rich. Columns whose name ends in ``>`` are aligned to the right.

    A table that is too wide first wraps its headings, then drops the ``optional`` columns in the
    given order, and then wraps the text in the column named by ``prose``. If it is still too wide,
    its lines overflow the terminal.
    """

    def __init__(
        self,
        columns: Sequence[str],
        rows: Iterable[Sequence[object]],
        *,
        optional: Sequence[str] = (),
        prose: str | None = None,
    ) -> None:
        self._optional, self._prose = optional, prose
        self._right = {name[:-1] for name in columns if name.endswith(">")}
        self._cells: dict[str, list[Text]] = {name.removesuffix(">"): [] for name in columns}
        for row in rows:
            for number, cells in enumerate(self._cells.values()):
                cell = row[number] if number < len(row) else ""
                cells.append(cell if isinstance(cell, Text) else Text(printable(str(cell))))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        widths = self._widths(options.max_width)
        table = Table(box=None, pad_edge=False, padding=(0, GAP // 2))
        for name in widths:
            table.add_column(
                name, justify="right" if name in self._right else "left", overflow="fold"
            )
        for column, width in zip(table.columns, widths.values(), strict=True):
            column.max_width = width
        for row in zip(*(self._cells[name] for name in widths), strict=True):
            table.add_row(*row)
        yield from console.render(table, options.update(width=_total(widths), height=None))

    def _widths(self, available: int) -> dict[str, int]:
        """Returns the width of each column that is shown."""
        widths = {name: self._width(name, [name]) for name in self._cells}
        if _total(widths) > available:
            widths = {name: self._width(name, name.split()) for name in self._cells}
        for name in self._optional:
            if _total(widths) > available:
                del widths[name]
        if self._prose and (excess := _total(widths) - available) > 0:
            whole = widths[self._prose]
            widths[self._prose] = max(whole - excess, min(whole, PROSE_WIDTH_MIN))
        return widths

    def _width(self, name: str, heading: Sequence[str]) -> int:
        return max([1, *map(cell_len, heading), *(cell.cell_len for cell in self._cells[name])])


def _total(widths: dict[str, int]) -> int:
    return sum(widths.values()) + GAP * (len(widths) - 1)
