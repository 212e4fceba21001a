//! Commands that start, operate and test a cluster.

pub(crate) mod autoscale;
pub(crate) mod chaos;
pub(crate) mod coordinator;
pub(crate) mod daemons;
pub(crate) mod doctor;
pub(crate) mod drain;
mod group;
pub(crate) mod nodes;
mod open_ports;
pub(crate) mod policy;
mod shared_checkpoints;
mod unique_files;
pub(crate) mod up;
