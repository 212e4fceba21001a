//! Reads from `/proc` which processes a program has, and which signals they handle.

use std::fs;
use std::path::Path;

use rustix::process::{Pid, getpgid};

/// Returns the children of all threads of a process.
pub(super) fn children(parent: Pid) -> Vec<Pid> {
    let tasks = fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid()));
    let lists = (tasks.into_iter().flatten())
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("children")).ok());
    let children = lists.flat_map(|list| {
        let numbers = list
            .split_whitespace()
            .filter_map(|number| number.parse().ok());
        numbers.filter_map(Pid::from_raw).collect::<Vec<_>>()
    });
    children.collect()
}

/// Whether a descendant of `ancestor` in the process group `group` has a handler for a signal. This
/// also checks the children of wrappers such as shell scripts. It skips the children of a Python
/// process, because PyTorch's data loaders handle SIGTERM even if their script does not.
pub(super) fn group_handles(ancestor: Pid, group: Pid, signal: i32) -> bool {
    children(ancestor).into_iter().any(|child| {
        if getpgid(Some(child)) != Ok(group) {
            return group_handles(child, group, signal);
        }
        let folder = format!("/proc/{}", child.as_raw_pid());
        let status = fs::read(format!("{folder}/status")).unwrap_or_default();
        let is_wrapper =
            || fs::read_link(format!("{folder}/exe")).is_ok_and(|exe| !is_python(&exe));
        has_handler(&String::from_utf8_lossy(&status), signal)
            || is_wrapper() && group_handles(child, group, signal)
    })
}

/// Whether a file has the name of a Python interpreter, such as `python3.12`.
#[must_use]
pub fn is_python(program: &Path) -> bool {
    let name = program.file_name().and_then(|name| name.to_str());
    name.and_then(|name| name.strip_prefix("python"))
        .is_some_and(|version| version.chars().all(|c| c.is_ascii_digit() || c == '.'))
}

/// Whether `/proc/PID/status` describes a live process that catches a signal; see proc(5).
fn has_handler(status: &str, signal: i32) -> bool {
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
    let is_alive = field("State:").is_some_and(|state| !state.trim().starts_with(['Z', 'X']));
    let mask = field("SigCgt:").and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    is_alive && mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handlers_are_read_from_proc_status() {
        let status = |state| format!("State:\t{state}\nSigIgn:\t0001\nSigCgt:\t0000000000004002\n");
        let handled = |state| [1, 2, 15].map(|signal| has_handler(&status(state), signal));
        assert_eq!(handled("S (sleeping)"), [false, true, true]);
        assert_eq!(handled("Z (zombie)"), [false; 3]);
    }
}
