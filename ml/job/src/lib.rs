//! Job preparation: turns a job file into a submission, and finds every error in it before
//! anything is written or started.
//!
//! ```no_run
//! use muster_job::JobFile;
//!
//! # fn main() -> Result<(), muster_job::Error> {
//! let file = JobFile::read("examples/digits/job.toml".as_ref(), "digits", &[])?;
//! let job = file.check(muster_job::model_at_path)?.prepare()?;
//! let request = job.submission("owner".to_owned(), false);
//! # Ok(())
//! # }
//! ```
//!
//! A job is parsed once and then passes through three types:
//!
//! 1. [`JobFile`]: the parsed text with its overrides.
//! 2. [`CheckedJob`]: all keys are valid, and the settings of a saved model are inherited. The
//!    caller can now choose the number of ranks.
//! 3. [`PreparedJob`]: the data file was inspected and the model is compatible with it. A new
//!    job gets the current parser, and a resumed one keeps its data settings.
//!
//! The crate also validates submitted jobs for coordinators ([`resolver`]), estimates a model's
//! memory and time for planning model parallelism ([`costs`]), and reads the settings of existing
//! checkpoints ([`checkpoint_settings`]). Inputs that are URLs are read from copies in the user's
//! cache ([`local_data`], [`ModelLocation::open`]).
//!
//! Nothing here prints or contacts a coordinator.

mod checked;
mod container_image;
mod data;
mod defaults;
mod discover;
mod error;
mod file;
mod images;
mod inputs;
mod kind;
mod objective;
mod parser;
mod prepared;
mod resumed;
mod saved_model;
mod shape;
mod validate;

pub use checked::CheckedJob;
pub use discover::checkpoint_settings;
pub use error::Error;
pub use file::{JobFile, read_text};
pub use inputs::{InputFiles, cache_checkpoint, local_data};
pub use kind::resolver;
pub use muster_trainer::{WarningKind, checkpoint, keys, warning};
pub use prepared::PreparedJob;
pub use saved_model::{ModelLocation, model_at_path};
pub use shape::{image_shape, pixel_layout};
pub use validate::{check_checkpoint_folder, costs};

#[cfg(test)]
mod tests;
