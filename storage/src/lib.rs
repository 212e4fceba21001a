//! Storage for checkpoints, data and code: local folders, object stores, archives and a cache.

pub mod archive;
