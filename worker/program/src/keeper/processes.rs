//! Reads from `/proc` which processes a program has, and which signals they handle, and kills them.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpid,
};

/// Bounds the search for a handler in a program that creates orphans all the time.
const MAX_SEARCH_ROUNDS: usize = 16;

/// Returns the children of all threads of a process.
#[must_use]
pub fn children(parent: Pid) -> Vec<Pid> {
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

/// Kills all children of this process except `spared`. The children of a killed process are
/// reparented to this one, so the loop repeats until none are left.
pub fn kill_children_except(spared: &[Pid]) {
    loop {
        let children = children(getpid());
        let mut targets = children
            .iter()
            .filter(|child| !spared.contains(child))
            .peekable();
        if targets.peek().is_none() {
            return;
        }
        for child in targets {
            let _ = kill_process(*child, Signal::KILL);
            let _ = waitpid(Some(*child), WaitOptions::empty());
        }
    }
}

/// Sends a signal to a process group of this process's descendants. A later stage of a pipeline, such
/// as `tee`, is spared unless it has a handler: without it, the first line that an earlier stage
/// prints while it saves would end that stage. It exits by itself at the end of its input.
pub(super) fn signal_group_except_filters(group: Pid, signal: Signal) {
    let mut members = children(getpid());
    let mut next = 0;
    while let Some(parent) = members.get(next) {
        members.extend(children(*parent));
        next += 1;
    }
    members.retain(|member| is_in_group(*member, group));
    let pipe = |process: Pid, fd: u8| {
        let target = fs::read_link(format!("/proc/{}/fd/{fd}", process.as_raw_pid())).ok();
        target.filter(|target| target.to_string_lossy().starts_with("pipe:"))
    };
    let outputs = members.iter().flat_map(|it| [pipe(*it, 1), pipe(*it, 2)]);
    let outputs: HashSet<_> = outputs.flatten().collect();
    let (filters, others): (Vec<Pid>, Vec<Pid>) = members.into_iter().partition(|member| {
        pipe(*member, 0).is_some_and(|input| outputs.contains(&input))
            && !handles(*member, signal.as_raw())
    });
    // Any of the processes may have just exited.
    if filters.is_empty() {
        let _ = kill_process_group(group, signal);
    } else {
        for process in others {
            let _ = kill_process(process, signal);
        }
    }
}

/// Whether a descendant of `keeper` in the process group `group` has a handler for a signal.
///
/// If a wrapper exits during the search, its children are reparented to the keeper. The search
/// therefore continues until the keeper has no new children.
pub(super) fn group_handles(keeper: Pid, group: Pid, signal: i32) -> bool {
    let mut searched = HashSet::new();
    for _ in 0..MAX_SEARCH_ROUNDS {
        let mut new_children = children(keeper);
        new_children.retain(|child| searched.insert(*child));
        if new_children.is_empty() {
            break;
        }
        if (new_children.iter()).any(|child| tree_handles(*child, group, signal)) {
            return true;
        }
    }
    false
}

/// Whether a process in the process group `group` has a handler for a signal. This also checks the
/// children of wrappers such as shell scripts. It skips the children of a Python process, because
/// PyTorch's data loaders handle SIGTERM even if their script does not.
fn tree_handles(process: Pid, group: Pid, signal: i32) -> bool {
    if is_in_group(process, group) {
        if handles(process, signal) {
            return true;
        }
        // A process that is exiting has no executable, but may still have children.
        let exe = fs::read_link(format!("/proc/{}/exe", process.as_raw_pid()));
        if exe.is_ok_and(|exe| is_python(&exe)) {
            return false;
        }
    }
    (children(process).into_iter()).any(|child| tree_handles(child, group, signal))
}

fn handles(process: Pid, signal: i32) -> bool {
    let status = fs::read(format!("/proc/{}/status", process.as_raw_pid())).unwrap_or_default();
    has_handler(&String::from_utf8_lossy(&status), signal)
}

fn is_in_group(process: Pid, group: Pid) -> bool {
    // The result is 0 if the group's leader is outside this PID namespace, which rustix's `Pid`
    // cannot hold.
    let process = nix::unistd::Pid::from_raw(process.as_raw_pid());
    nix::unistd::getpgid(Some(process)).is_ok_and(|found| found.as_raw() == group.as_raw_pid())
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
    use std::io::Read as _;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use rustix::process::{set_child_subreaper, waitpgid};

    use super::*;

    #[test]
    fn handler_is_found_while_its_wrapper_exits() {
        set_child_subreaper(Some(getpid())).unwrap();
        for round in 0..200 {
            let mut wrapper = Command::new("sh")
                .args(["-c", "sh -c 'trap : TERM; echo; read line'; true"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .process_group(0)
                .spawn()
                .unwrap();
            let group = Pid::from_child(&wrapper);
            // The script prints a line after it has installed its handler.
            wrapper.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            wrapper.kill().unwrap();
            while wrapper.try_wait().unwrap().is_none() {
                let is_found = group_handles(getpid(), group, Signal::TERM.as_raw());
                assert!(is_found, "round {round}");
            }
            // This closes the script's input, so that it exits.
            wrapper.wait().unwrap();
            waitpgid(group, WaitOptions::empty()).unwrap();
        }
    }

    #[test]
    fn handlers_are_read_from_proc_status() {
        let status = |state| format!("State:\t{state}\nSigIgn:\t0001\nSigCgt:\t0000000000004002\n");
        let handled = |state| [1, 2, 15].map(|signal| has_handler(&status(state), signal));
        assert_eq!(handled("S (sleeping)"), [false, true, true]);
        assert_eq!(handled("Z (zombie)"), [false; 3]);
    }
}
