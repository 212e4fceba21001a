//! The executable from which child processes are started.

/// The path of the running executable. The path stays valid after an upgrade replaces or removes
/// the file, so child processes always run the same build as their parent. A different build could
/// compute different results and would be rejected.
pub const CURRENT_EXE: &str = "/proc/self/exe";
