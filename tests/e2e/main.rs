//! End-to-end tests of the `muster` binary. Each module's header describes what it covers. They
//! form one test executable, because forty separate ones would take a minute longer to build.

mod abandon;
mod audit;
mod bad_groups;
mod bad_input;
mod chaos;
mod checkpoints;
mod cluster;
mod dashboard;
mod determinism;
#[cfg(feature = "cube-cpu")]
mod devices;
mod elastic;
mod failure_detection;
mod files;
mod fresh;
mod goodput;
mod group;
mod group_partitions;
mod hooks;
mod kills;
mod ledger;
mod linearizable;
mod machine;
mod models;
mod moved;
mod not_finite;
mod operations;
mod orphans;
mod partitions;
mod phases;
mod poison;
mod programs;
mod redundancy;
mod released;
mod resume;
mod settings;
mod signals;
mod stages;
mod standbys;
mod stragglers;
mod tasks;
mod telemetry;
mod top;
mod transports;
mod up;
