//! Commands for interactive work in the jobs of a cluster.
//!
//! 1. `exec`, `shell` and `port_forward`: the commands.
//! 2. `attach`: connects this process's standard streams to a remote command.
//! 3. `terminal` and `interrupts`: raw mode, and the signals that end a command.

mod attach;
pub(crate) mod exec;
mod interrupts;
pub(crate) mod port_forward;
pub(crate) mod shell;
mod terminal;
