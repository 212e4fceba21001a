//! Tables in binary formats: Parquet files and Excel workbooks.
