//! Tables in binary formats. Converts Parquet files and Excel workbooks to CSV text, so that one
//! set of rules inspects every table, and writes Parquet files.
//!
//! 1. [`parquet`] and [`xlsx`]: the formats.
//! 2. `text`: the spelling of fields and dates. It decides a job's samples, so it must not change.
//! 3. `budget`: the limit on decompression. [`Error`]: the reasons to reject a file.
//!
//! No type of the `parquet` and `calamine` crates appears in this crate's API.

mod budget;
mod error;
pub mod parquet;
mod text;
pub mod xlsx;

pub use error::Error;
