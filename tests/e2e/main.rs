//! End-to-end tests of the `muster` binary. Each module's header describes what it covers. They
//! form one test executable, because forty separate ones would take a minute longer to build.

mod abandon; // `muster job abandon-state`
mod audit; // detection of silent gradient corruption
mod autoscale; // `muster autoscale`, with local processes as machines
mod bad_groups; // misconfigured Raft groups of coordinators
mod bad_input;
mod buckets; // checkpoints in S3, and the store conformance suite
mod chaos;
mod checkpoint_health; // reports of failing checkpoints
mod checkpoints;
mod cluster;
mod containers; // process 1, changing addresses, and machine names in errors
mod dashboard;
mod determinism;
#[cfg(feature = "cube-cpu")]
mod devices;
mod diff;
mod disk_space; // compressed events and full disks on coordinators
mod elastic;
mod failure_detection;
mod families;
mod files; // data file formats and encodings
mod fresh; // `--fresh`: restarting a job from scratch
mod goodput;
mod gpu_assignment; // GPUs for programs, and GPU faults
mod group; // the coordinators' Raft group
mod group_partitions;
mod history; // long jobs, and many jobs
mod hooks;
mod image_folders;
mod inputs; // data and models that are uploaded, or in a bucket
mod interactive; // `muster exec`, `shell` and `port-forward`
mod isolation; // Unix accounts and secrets on secure clusters
mod job_names; // a local run and a cluster's job with one name
mod kills;
mod ledger; // `muster ledger --verify`
mod limits;
mod linearizable;
mod logs; // the output of ranks on every coordinator
mod machine; // host conditions: replaced binaries, resource limits
mod models;
mod moved; // resuming after directories have moved
mod nodes; // `--nodes` and `--until-rank-0-exits`
mod not_finite;
mod operations; // day-to-day cluster administration
mod orphans; // ranks that outlive their worker daemon
mod partitions; // network partitions
mod phases; // rank failures at specific points of a step
mod poison; // samples that repeatedly crash ranks
mod programs; // user programs under `muster run`
mod queue; // priorities, preemption, dependencies, arrays and teams
mod quiet; // the default output for people
mod recovery; // restores, rollbacks, rebuilt clusters and power losses
mod redundancy; // sharding and replication of optimizer state
mod released; // backward compatibility
mod rented; // machines with private disks
mod restarts;
mod restricted_hosts; // workers on old kernels, and with few capabilities
mod resume;
mod retention; // removal of finished jobs
mod secure; // mutual TLS, tokens and roles
mod settings; // resuming with changed settings
mod signals;
mod snapshots;
mod stages; // pipeline parallelism
mod standbys;
mod stragglers;
mod tasks; // multi-node runs under Slurm or over SSH
mod telemetry;
mod top; // `muster top`
mod torchrun;
mod transports;
mod tutorial;
mod up; // `muster up` and `muster train --coordinators`
mod usage; // `muster usage`, and the queue in `ps`, `show` and the metrics
mod variables; // secrets in `program.variables`, and file modes
