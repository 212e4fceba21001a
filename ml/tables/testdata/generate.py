"""Writes the test tables with pandas, PyArrow, openpyxl, XlsxWriter, xlwt and odfpy."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import xlsxwriter
import xlwt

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

table: list[list[object]] = [[], [None, "day", "clock", "flag"], [None, date(1850, 1, 2), time(8, 30), True]]
table.append([None, datetime(2024, 2, 29, 13, 0, 1), None, "#N/A"])
save_workbook("sheets.xlsx", cover=[["Read me"]], hidden=[[1, 2]], table=table)
save_workbook("uncomputed.xlsx", table=[["a", "b"], [1, "=A2*2"]])
with xlsxwriter.Workbook(FOLDER / "formula.xlsx") as book:
    book.add_worksheet().write_formula("A1", "=2*3", None, 6)
with xlsxwriter.Workbook(FOLDER / "huge.xlsx") as book:
    corners = book.add_worksheet()
    corners.write("A1", 1)
    corners.write("XFD1048576", 1)

trees.to_parquet(FOLDER / "trees-lz4.parquet", compression="lz4")
trees.to_excel(FOLDER / "trees.ods")
old_book = xlwt.Workbook()
old_sheet = old_book.add_sheet("trees")
for number, values in enumerate([[None, *trees], *trees.itertuples()]):
    for column, value in enumerate(values):
        old_sheet.write(number, column, None if pd.isna(value) else value)
old_book.save(FOLDER / "trees.xls")

times = pd.DataFrame({unit: pd.to_timedelta(["90s"]).as_unit(unit) for unit in ["s", "ms", "us", "ns"]})
for frequency in ["Y", "Q", "M", "W-WED", "D", "h"]:
    times[frequency] = pd.period_range("1969-11-15 08:00", periods=1, freq=frequency)
times.to_parquet(FOLDER / "times.parquet")

houses = pd.DataFrame(
    {
        "region": np.where(row < 20, "north", "south"),
        "postcode": np.where(row % 3, "02134", "10001"),
        "wait": [timedelta(hours=int(hours)) for hours in row % 7],
        "price": row * 7 % 23 + 0.5,
    },
    index=row * 13 % 41,
)
pq.write_table(pa.table(houses).replace_schema_metadata(None), FOLDER / "houses.parquet")
houses.set_index(["region", "postcode"]).to_excel(FOLDER / "merged.ods")
with xlsxwriter.Workbook(FOLDER / "houses.xlsx", {"default_date_format": "[h]:mm"}) as book:
    book.add_worksheet("Notes").write_row("A1", ["Author", "Ann"])
    table_sheet = book.add_worksheet("Table")
    table_sheet.write("A1", "House\nprices")
    headers = [{"header": name} for name in houses]
    table_sheet.add_table("A2:D43", {"data": houses.values.tolist(), "columns": headers, "total_row": True})
    table_sheet.write_row("A43", ["Highest", None, None, 22.5])
    table_sheet.write_row("A44", ["Target", None, None, 30])
    table_sheet.write_column("E2", ["price", 1, 2, "=SUM(E3:E4)"])
    report = book.add_worksheet("Report")
    for number, values in enumerate([list(houses), *houses.values.tolist()]):
        report.write_row(number, 0, values)
    report.merge_range("A2:A21", "north", book.add_format())
    report.write_formula("C9", "=AVERAGE(C2:C2)", book.add_format({"num_format": "[h]:mm"}), 0)
    report.write("D42", "=AVERAGE(D2:D41)")

codes = pa.array(np.array(["1.10", "1.1", "2", "2.0"])[np.arange(40) % 4])
columns = [
    codes.dictionary_encode(),
    pa.array(np.arange(40) * 7 % 23 + 0.5),
    codes.cast(pa.large_string()),
    codes.cast(pa.string_view()),
]
pq.write_table(pa.table(columns, names=["x", "x", "large", "view"]), FOLDER / "codes.parquet")
