//! Storage for checkpoints, data and code: local folders, object stores, archives and a cache.
//!
//! [`open()`] returns the [`Store`] at a path or URL. A write that has returned is durable and
//! atomic, every request to a bucket has a time limit, and no error contains a secret. A process
//! that opens no URL starts no threads and loads no certificates. Other local files are made
//! durable with [`durable`]. Every folder is deleted by [`deletion`]. [`registry`] looks up container
//! images, and [`ProcessStat`] reads the state of a process.

pub mod archive;
mod bucket;
pub mod cache;
mod credentials;
pub mod deletion;
pub mod durable;
mod error;
mod file_system;
mod folder;
pub mod local_copy;
mod location;
mod open;
mod process_stat;
pub mod registry;
mod store;
mod temporary;
mod variables;

pub use bucket::PROBE_PREFIX;
pub use error::{Error, is_out_of_space};
pub use file_system::is_network_file_system;
pub use folder::Folder;
pub use open::{check_location, open, open_parent, open_with};
pub use process_stat::ProcessStat;
pub use store::{Children, Object, Store};
pub use temporary::TemporaryFolder;
