//! Data loading: detects the layout of a data file and converts it to one memory-mapped file of
//! samples, which all ranks on a machine share.
//!
//! 1. [`spec`]: the `[data]` section of a job file, and its [`keys`]. `hints`: the keys that guide
//!    file inspection, such as the `parser_version`. [`Objective`]: the kind of target that samples
//!    have.
//! 2. [`formats`]: the supported data formats, one module each.
//! 3. [`inspection`]: inspects a file once before a job starts. `head` reads the file's first
//!    bytes, and `findings` defines the results. `digest` detects later changes to the file.
//! 4. [`samples`]: the samples that ranks read from the [`cache`], with their `holdout` (validation
//!    set). [`Series`]: windows over a time series. [`Forecast`]: their labels and baselines.
//!    `linear_path`: the autoregression that a model corrects.
//! 5. [`permutation`]: the sample order, generated with [`philox`].
//! 6. Code shared by formats, which imports none of them: `conversion` (input and result of writing
//!    samples), [`table`] (statistics over converted rows), `preprocessing` (from fields to
//!    features), `settings` (serialized parse settings), `encoding` (text decoding and lines),
//!    `source` (a file and its [`Layout`]), `decompress`, `binary_table` (Parquet and workbooks as
//!    text), `file_type` (detection of unsupported files), `panics` (of decoders) and `humanize`.
//! 7. [`SampleReader`]: streams new data as inputs to a trained model.
//! 8. `csv_output`: quoting for the CSV files that other crates write.
//!
//! This crate does not depend on models or tensors. The samples are fully determined by the file's
//! bytes and the job's [`DataSpec`].
//!
//! Guarantees:
//!
//! - Only `inspection` uses heuristics.
//! - An error identifies the file's type or the offending line.
//! - A file produces the same samples on every machine, and memory use does not grow with its size,
//!   apart from the index of a table with several series, the distinct values of embedded columns,
//!   and a sheet while it is converted.

mod binary_table;
pub mod cache;
mod conversion;
mod csv_output;
mod decompress;
mod digest;
mod encoding;
mod error;
mod file_type;
mod findings;
mod forecast;
pub mod formats;
mod head;
mod hints;
mod holdout;
mod humanize;
pub mod inspection;
pub mod keys;
mod linear_path;
mod objective;
mod panics;
mod parser_version;
pub mod permutation;
pub mod philox;
mod preprocessing;
mod reader;
pub mod samples;
mod series;
mod settings;
mod source;
pub mod spec;
pub mod table;
#[cfg(test)]
mod testing;

pub use binary_table::is_parquet_folder;
pub use csv_output::CsvQuoter;
pub use decompress::{ProgressListener, set_progress_listener};
pub use digest::{digest_data, digest_file, list_folder};
pub use encoding::{decode_text, stored_encoding};
pub use error::{DataError, quoted_list};
pub use forecast::{BASELINES, BaselineErrors, Forecast, Reference};
pub use formats::{DataHints, FORMATS, Format};
pub use objective::{MAX_TARGETS, Objective};
pub use reader::{Input, Row, SampleReader};
pub use samples::{Samples, check_file};
pub use series::{MAX_WINDOW, Series};
pub use source::{Keep, Layout};
pub use spec::DataSpec;
