//! Guesses from a program's source code. Nothing else in Muster parses a user's code.
//!
//! - `kind`: whether a command trains with `muster.Run`. A program that was started as the wrong
//!   kind reports that, and is started again.
//! - `preload`: whether PyTorch can be imported before a script starts. A script that turns out to
//!   change the environment first starts again without preloading.
//! - `wrapper`: the scripts and variables of a shell around the program, which count as its inputs.
//! - `edits`: whether an edit of a finished program can affect its training.
//! - `python` and `shell`: the two scanners. `frameworks` has the names that the first looks for.

mod edits;
mod frameworks;
mod kind;
mod preload;
mod python;
pub(crate) mod shell;
mod wrapper;

pub use edits::{CodeFile, Edit, Stack, classify_edits};
pub use kind::{Prediction, predict};
pub(crate) use preload::can_preload_torch;
pub use wrapper::WrapperInputs;
