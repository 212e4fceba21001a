//! Runs user programs, such as scripts written for `torchrun`. A program is started once for each
//! rank of a world.
//!
//! 1. [`jobs`]: the job file schema for programs, and the validation that the coordinator uses.
//! 2. [`environment`]: the environment variables that give a program its position in the world.
//! 3. [`store`]: the key-value store through which the program's processes find each other.
//! 4. [`pmi`]: the rendezvous service for MPI programs.
//! 5. [`keeper`]: the supervisor process of a program, which kills everything the program leaves
//!    behind.
//! 6. [`attached`]: a program that computes a job's steps and whose state survives a crash.
//!    [`group`] is such a program as a member of a replica group.
//! 7. [`order`]: the sample order of such a program, used to verify which samples a job read.
//! 8. [`failure`]: extracts the cause of a program's failure from its output.
//! 9. [`node`]: the settings that differ between the nodes of `muster run`.
//! 10. [`log_files`]: per-rank log files, as torchrun writes them.
//! 11. [`signals`]: protects a program's supervising processes from the signals that stop a job.
//! 12. [`idle`]: delays a standby's program briefly while all CPUs are busy.
//! 13. [`requirements`]: the files that define a program's Python environment.
//! 14. [`snapshot`]: makes a program in a shared folder run the code that was submitted.
//! 15. [`hang`]: finds the rank that blocks a torchrun script.
//! 16. [`input`]: connects the first rank of a local run to its launcher's standard input.
//! 17. [`launch`]: the job that a command line asks for, and the plan with which its program starts.
//! 18. [`container`]: moves a keeper into the container of its job's image.
//! 19. [`input_record`]: the folder in which a program records what it reads.
//! 20. [`polling`]: spaces the polls of a wait.
//! 21. `shared_files`: passes a rank's anonymous files to a program in a container.
//!
//! This crate does not manage worlds or talk to coordinators.
//!
//! Guarantees:
//!
//! - No process of a program outlives its rank, regardless of how either one exits.
//! - A store serves one world, and its contents are discarded with that world.
//! - An attached program that is killed resumes at the same step.

pub mod attached;
pub mod container;
pub mod environment;
pub mod failure;
pub mod group;
pub mod hang;
pub mod idle;
pub mod input;
pub mod input_record;
pub mod jobs;
pub mod keeper;
pub mod launch;
pub mod log_files;
pub mod node;
pub mod order;
pub mod pmi;
pub mod polling;
pub mod port;
pub mod requirements;
mod shared_files;
pub mod signals;
pub mod skipping;
pub mod snapshot;
pub mod store;
