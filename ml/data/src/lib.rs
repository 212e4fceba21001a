//! The samples of a job: finds out how a data file is written, and turns it into one mapped file of
//! samples, which all ranks of a machine share.
//!
//! 1. [`spec`]: what a job file says of its samples.
//! 2. [`formats`]: the forms of data, a folder each, with all that only one of them needs.
//! 3. [`look`]: inspects a file once, before a job starts. Nothing else guesses.
//! 4. [`samples`]: the samples as ranks read them, from the [`cache`].
//! 5. [`permutation`]: the order in which ranks read them, made with [`philox`].
//! 6. What several forms need: [`table`] (rows once they are written), `reading` (how a file is read, as text),
//!    `encoding` (texts and their lines), `unpack` (compressed files), `file_type` (names for files that cannot be
//!    read) and `humanize`.
//!
//! Nothing here knows a model or a tensor. Which bits a job sees follows from the file's bytes and the
//! job's [`DataSpec`] alone.
//!
//! Promises:
//!
//! - Nothing is guessed but in `look`.
//! - A file is refused by what it is, or by the line at fault.
//! - The same file gives the same samples on every machine, in a memory that does not grow with it.

pub mod cache;
mod conversion;
mod csv_cell;
mod encoding;
mod error;
mod file_type;
mod findings;
pub mod formats;
mod head;
mod hints;
mod holdout;
mod humanize;
pub mod look;
pub mod permutation;
pub mod philox;
mod reading;
pub mod samples;
pub mod spec;
pub mod table;
#[cfg(test)]
mod testing;
mod unpack;

pub use csv_cell::csv_cell;
pub use encoding::text_of;
pub use error::{DataError, listed};
pub use formats::{DataHints, FORMATS, Format};
pub use samples::{Samples, check_file};
pub use spec::DataSpec;
pub use unpack::{Listener, digest_file, listen};
