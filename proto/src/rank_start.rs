//! The ways in which an assignment starts a rank's process.

/// The start of a process, which decides where its training state comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RankStart {
    /// The process is in no world yet. It gets the state of the ranks that it joins.
    Standby,
    /// The world has no earlier state in memory, and starts from a checkpoint or from step 0.
    FirstWorld,
    /// The world continues from the state of the previous world's survivors.
    Recovery,
}
