//! The directories of the ranks' control groups. All are beneath one base group, whose limits
//! still apply, and they exist only while a rank needs them:
//!
//! ```text
//! BASE/muster-worker.PID.START/rank.N.JOB    one rank of the daemon with that pid and start time
//!     job                                    the rank and its program
//!     exec                                   the commands of `muster exec`
//! BASE/muster-main                           version 2: the processes that were in BASE
//! ```
//!
//! In version 2, a group cannot both contain processes and limit its children. Several workers may
//! share one group. They need no lock, because the kernel refuses to remove a group or a controller
//! that is in use.

use std::fmt::Display;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::num::NonZero;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use muster_proto::v1;

use crate::kernel_file;
use crate::memory::cgroups::{MAIN_GROUP, Version, find_group, own_group};
use crate::process_handle::ProcessIdentity;

const DAEMON_PREFIX: &str = "muster-worker.";
pub(super) const PROCS_FILE: &str = "cgroup.procs";
pub(super) const SUBTREE_FILE: &str = "cgroup.subtree_control";

/// The number of attempts at a change that races with new processes or with a removal.
const NUM_ATTEMPTS: usize = 10;

/// A child of a rank's group. Both share the rank's limits, but count their OOM kills separately.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Subgroup {
    Job,
    Exec,
}

impl Subgroup {
    pub(super) fn within(self, folder: &Path) -> PathBuf {
        folder.join(match self {
            Self::Job => "job",
            Self::Exec => "exec",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Controller {
    Memory,
    Cpu,
    /// Only tracks processes. Version 1 uses the `pids` hierarchy, where a group changes nothing.
    None,
}

impl Controller {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpu => "cpu",
            Self::None => "pids",
        }
    }
}

/// The group beneath which a worker creates those of its ranks.
#[derive(Clone, Debug)]
pub(crate) enum BaseGroup {
    /// The group in which the worker runs.
    Own,
    /// The group of `--cgroup`. Before version 254, systemd cannot restart a service while the
    /// children of its group have limits.
    Separate(PathBuf),
}

impl BaseGroup {
    /// Returns the base for the value of `--cgroup`, or the reason why it cannot be used.
    pub(crate) fn new(path: Option<&Path>) -> Result<Self, String> {
        let Some(path) = path else {
            return Ok(Self::Own);
        };
        let base = Self::Separate(path.to_owned());
        let is_below_root =
            path.parent().is_some() && path.components().all(|part| part != Component::ParentDir);
        if is_below_root && base.locate(Controller::Memory).is_some() {
            return Ok(base);
        }
        Err(format!(
            "{path:?} is not a control group below the root; create it first, and give its path as \
             in /proc/PID/cgroup, such as /system.slice/muster-jobs.service"
        ))
    }

    fn locate(&self, controller: Controller) -> Option<(Version, PathBuf)> {
        match self {
            Self::Own => own_group(controller.name()),
            Self::Separate(path) => find_group(controller.name(), path),
        }
    }

    /// Returns the group's directory, if it has this controller.
    fn with_controller(&self, controller: Controller) -> Option<(Version, PathBuf)> {
        let (version, base) = self.locate(controller)?;
        let has_controller = version == Version::V1
            || controller == Controller::None
            || kernel_file::read_to_string(base.join("cgroup.controllers")).is_ok_and(|names| {
                names
                    .split_whitespace()
                    .any(|name| name == controller.name())
            });
        let is_usable = match self {
            // A container may see its host's hierarchy, where ranks would escape the container's
            // limits. The first group is read twice, because the worker may be moving between them.
            Self::Own => [&base, &base.join(MAIN_GROUP), &base]
                .into_iter()
                .any(|group| pids(group).contains(&std::process::id())),
            Self::Separate(_) => true,
        };
        (has_controller && is_usable).then_some((version, base))
    }
}

/// Returns a new name for a rank's group. A process id is not enough: it can be used again while
/// the earlier group is still being removed.
pub(super) fn unique_name(key: &v1::RankKey) -> String {
    static NUM_NAMES: AtomicU64 = AtomicU64::new(0);
    let number = NUM_NAMES.fetch_add(1, Ordering::Relaxed);
    format!("rank.{number}.{}", key.job.replace('/', "."))
}

/// Creates a rank's group for one controller, configures it, and returns its directory. In version
/// 2, all controllers have the same directory.
pub(super) fn create(
    base: &BaseGroup,
    controller: Controller,
    name: &str,
    configure: impl Fn(Version, &Path) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let daemon = ProcessIdentity::from_pid(std::process::id());
    let (Some((version, base)), Some(daemon)) = (base.with_controller(controller), daemon) else {
        let message = format!("its control group has no {} controller", controller.name());
        return Err(io::Error::other(message));
    };
    let ProcessIdentity { pid, start_time } = daemon;
    let parent = base.join(format!("{DAEMON_PREFIX}{pid}.{start_time}"));
    let folder = parent.join(name);
    let is_new = !folder.exists();
    let created = retry(|| {
        create_folder(&parent)?;
        create_folder(&folder)?;
        if version == Version::V2 && controller != Controller::None {
            // With the CPU controller alone, a group that has processes would become threaded.
            let change = format!("+memory +{}", controller.name());
            enable_controllers(&base, &change)?;
            write(&parent, SUBTREE_FILE, change)?;
        }
        if controller == Controller::Cpu {
            let num_cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
            set_cpu_weight(version, &parent, num_cpus as u64 * 1000)?;
        }
        configure(version, &folder)?;
        create_folder(&Subgroup::Job.within(&folder))?;
        create_folder(&Subgroup::Exec.within(&folder))
    });
    if created.is_err() && is_new {
        remove(&folder);
    }
    created.map(|()| folder)
}

/// Enables version 2 controllers for the children of the base group.
fn enable_controllers(base: &Path, change: &str) -> io::Result<()> {
    match write(base, SUBTREE_FILE, change) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            let main = base.join(MAIN_GROUP);
            create_folder(&main)?;
            move_processes(base, &main);
            write(base, SUBTREE_FILE, change)
        }
        result => result,
    }
}

/// Removes a rank's group, and the groups that only it needed. Returns `false` if it is in use.
pub(super) fn remove(folder: &Path) -> bool {
    // A privileged job may have created groups of its own.
    for group in with_descendants(folder).iter().rev() {
        let _ = fs::remove_dir(group);
    }
    if let Some(parent) = folder.parent() {
        remove_daemon_group(parent);
    }
    !folder.exists()
}

/// Removes a daemon's group if it is empty. After the last one, restores the base group.
fn remove_daemon_group(folder: &Path) {
    let (Ok(()), Some(base)) = (fs::remove_dir(folder), folder.parent()) else {
        return;
    };
    let main = base.join(MAIN_GROUP);
    if children(base).eq([main.clone()]) && write(base, SUBTREE_FILE, "-memory -cpu").is_ok() {
        let _ = retry(|| {
            move_processes(&main, base);
            fs::remove_dir(&main)
        });
    }
}

/// Removes the empty groups of daemons that were killed, except those for which `is_adopted` holds.
pub(super) fn remove_abandoned(base: &BaseGroup, is_adopted: impl Fn(&Path) -> bool) {
    // `with_controller` lists the processes of a group, which takes long if there are many.
    let has_daemon_groups = |controller: &Controller| {
        base.locate(*controller)
            .is_some_and(|(_, base)| children(&base).any(|child| daemon_of(&child).is_some()))
    };
    let controllers = [Controller::Memory, Controller::Cpu, Controller::None];
    let controllers = controllers.into_iter().filter(has_daemon_groups);
    for (_, base) in controllers.filter_map(|controller| base.with_controller(controller)) {
        for parent in children(&base) {
            let has_exited =
                |daemon: ProcessIdentity| ProcessIdentity::from_pid(daemon.pid) != Some(daemon);
            if daemon_of(&parent).is_some_and(has_exited) {
                for folder in children(&parent).filter(|folder| !is_adopted(folder)) {
                    // A running rank needs its empty subgroup too, once its own worker is back.
                    let job = Subgroup::Job.within(&folder);
                    if fs::remove_dir(&job).is_ok() || !job.exists() {
                        remove(&folder);
                    }
                }
                remove_daemon_group(&parent);
            }
        }
    }
}

/// Returns the daemon that a group is named after.
fn daemon_of(folder: &Path) -> Option<ProcessIdentity> {
    let name = folder.file_name()?.to_str()?;
    let (pid, start_time) = name.strip_prefix(DAEMON_PREFIX)?.split_once('.')?;
    Some(ProcessIdentity {
        pid: pid.parse().ok()?,
        start_time: start_time.parse().ok()?,
    })
}

/// Gives a group the weight of one ordinary process for each CPU, within the kernel's range.
pub(super) fn set_cpu_weight(version: Version, folder: &Path, millicpus: u64) -> io::Result<()> {
    match version {
        Version::V1 => write(folder, "cpu.shares", millicpus.clamp(2, 262_144)),
        Version::V2 => write(folder, "cpu.weight", (millicpus / 10).clamp(1, 10_000)),
    }
}

/// Returns the processes that are directly in a group.
pub(super) fn pids(folder: &Path) -> Vec<u32> {
    let text = kernel_file::read_to_string(folder.join(PROCS_FILE)).unwrap_or_default();
    text.lines().filter_map(|pid| pid.parse().ok()).collect()
}

/// Returns a group and all groups beneath it, each before its children.
pub(super) fn with_descendants(folder: &Path) -> Vec<PathBuf> {
    let descendants = children(folder).flat_map(|child| with_descendants(&child));
    [folder.to_owned()].into_iter().chain(descendants).collect()
}

fn children(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
}

fn move_processes(from: &Path, to: &Path) {
    for pid in pids(from) {
        // The process may have exited. If it remains, the caller's next operation fails.
        let _ = write(to, PROCS_FILE, pid);
    }
}

pub(super) fn create_folder(folder: &Path) -> io::Result<()> {
    match fs::create_dir(folder) {
        // Jobs read their limits, under other accounts and whatever the worker's umask is.
        Ok(()) => fs::set_permissions(folder, Permissions::from_mode(0o755)),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(with_path("create", folder, &error)),
    }
}

/// Writes a value to one of a group's files.
pub(super) fn write(folder: &Path, file: &str, value: impl Display) -> io::Result<()> {
    let path = folder.join(file);
    let file = File::options().write(true).open(&path);
    file.and_then(|mut file| file.write_all(value.to_string().as_bytes()))
        .map_err(|error| with_path("write", &path, &error))
}

fn with_path(action: &str, path: &Path, error: &io::Error) -> io::Error {
    let message = format!("cannot {action} {}: {error}", path.display());
    io::Error::new(error.kind(), message)
}

fn retry(attempt: impl Fn() -> io::Result<()>) -> io::Result<()> {
    (1..NUM_ATTEMPTS).fold(attempt(), |result, _| result.or_else(|_| attempt()))
}
