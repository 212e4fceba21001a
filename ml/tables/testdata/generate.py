"""Writes the test tables with pandas, PyArrow, openpyxl and XlsxWriter."""

from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import xlsxwriter

FOLDER = Path(__file__).parent


def save_workbook(name: str, **sheets: list[list[Any]]) -> None:
    """Saves the rows of each sheet. A sheet named `hidden` is hidden."""
    workbook = openpyxl.Workbook(write_only=True)
    for title, rows in sheets.items():
        sheet = workbook.create_sheet(title)
        sheet.sheet_state = "hidden" if title == "hidden" else "visible"
        for row in rows:
            sheet.append(row)
    workbook.save(FOLDER / name)


row = np.arange(40)
trees = pd.DataFrame(
    {
        "height": np.where(row == 5, np.nan, row * 7 % 23 / 4),
        "rings": row * 11 % 17,
        "soil": np.where(row % 3, "clay, wet", "sand"),
        "label": np.where(row % 2, "oak", "elm"),
    },
    index=row * 13 % 41,
)
trees.to_csv(FOLDER / "trees.csv")
trees.to_parquet(FOLDER / "trees-snappy.parquet")
trees.to_parquet(FOLDER / "trees-zstd.parquet", compression="zstd", data_page_version="2.0", row_group_size=25)
with pd.ExcelWriter(FOLDER / "trees.xlsx", engine="xlsxwriter") as writer:
    trees.to_excel(writer, startrow=2)
    writer.sheets["Sheet1"].write("B1", "Trees of the park")

types = {
    "f32": pa.array([0.1, None], pa.float32()),
    "u64": pa.array([2**64 - 1, 0], pa.uint64()),
    "flag": [True, None],
    "price": [Decimal("-0.05"), Decimal("1234.50")],
    "day": [date(1969, 12, 31), None],
    "at": [datetime(2024, 2, 29, 8, 30, 0, 500), datetime(2024, 3, 1)],
    "clock": [time(23, 59, 1), None],
    "tags": [[1], []],
    "text": ['a "b"', None],
}
pq.write_table(pa.table(types), FOLDER / "types.parquet", compression="gzip", store_schema=False)
pq.write_table(pa.table({"x": [1]}), FOLDER / "brotli.parquet", compression="brotli")
nulls = pa.table({"x": pa.nulls(40_000_000)})
pq.write_table(nulls, FOLDER / "huge.parquet", row_group_size=len(nulls), max_rows_per_page=len(nulls))

table = [[], [None, "day", "clock", "flag"], [None, date(1850, 1, 2), time(8, 30), True]]
table.append([None, datetime(2024, 2, 29, 13, 0, 1), None, "#N/A"])
save_workbook("sheets.xlsx", cover=[["Read me"]], hidden=[[1, 2]], table=table)
save_workbook("uncomputed.xlsx", table=[["a", "b"], [1, "=A2*2"]])
with xlsxwriter.Workbook(FOLDER / "formula.xlsx") as book:
    book.add_worksheet().write_formula("A1", "=2*3", None, 6)
with xlsxwriter.Workbook(FOLDER / "huge.xlsx") as book:
    corners = book.add_worksheet()
    corners.write("A1", 1)
    corners.write("XFD1048576", 1)
