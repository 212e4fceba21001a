//! The binary as people use it, end to end: each module says in its first lines what it tests. They are one program, since
//! forty would take a minute longer to build.

mod abandon;

mod audit;
mod bad_groups;
mod bad_input;
mod balance;
mod by_hand;
mod chaos;
mod checkpoints;
mod cluster;
mod dashboard;
#[cfg(feature = "cube-cpu")]
mod devices;
mod elastic;
mod files;
mod following;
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
mod orphans;
mod partitions;
mod phases;
mod poison;
mod programs;
mod redundancy;
mod released;
mod resume;
mod same_bits;
mod settings;
mod signals;
mod silence;
mod stages;
mod starting_over;
mod tasks;
mod telemetry;
mod top;
mod transports;
mod up;
