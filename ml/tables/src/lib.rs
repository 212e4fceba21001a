//! Tables in binary formats. Converts Parquet files and workbooks to CSV text, so that one
//! set of rules inspects every table, and writes Parquet files.
//!
//! 1. [`parquet`] and [`workbook`]: the formats. [`Declarations`]: the types and ranges that
//!    accompany the text.
//! 2. `text`: the spelling of fields and dates. It decides a job's samples, so it must not change.
//! 3. `budget`: the limit on decompression. [`Error`]: the reasons to reject a file.
//!
//! No type of the `parquet` and `calamine` crates appears in this crate's API.

mod budget;
mod declarations;
mod error;
pub mod parquet;
mod text;
pub mod workbook;

pub use declarations::{Declarations, DeclaredColumn, DeclaredType, Rules, TableRange};
pub use error::Error;
