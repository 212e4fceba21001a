//! Storage for checkpoints, data and code: local folders, object stores, archives and a cache.

pub mod archive;

pub mod cache;
mod file_system;

pub use file_system::is_network_file_system;
