//! Reads the control groups that limit a process's memory, for both cgroup v1 and v2.
//!
//! A group is subject to its own limit and to those of its ancestors. In a container the outer
//! groups are hidden, and only v1 reports the smallest of their limits. See
//! Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst in the Linux source.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::kernel_file;

/// Cgroup v1 reports a value above this if there is no limit.
const NO_LIMIT: u64 = 1 << 60;

/// The child into which a worker moves the processes of its v2 group while it limits ranks. They
/// still count as members of that group.
pub(crate) const MAIN_GROUP: &str = "muster-main";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V1,
    V2,
}

impl Version {
    fn limit_file(self) -> &'static str {
        match self {
            Self::V1 => "memory.limit_in_bytes",
            Self::V2 => "memory.max",
        }
    }

    fn usage_file(self) -> &'static str {
        match self {
            Self::V1 => "memory.usage_in_bytes",
            Self::V2 => "memory.current",
        }
    }

    fn events_file(self) -> &'static str {
        match self {
            Self::V1 => "memory.oom_control",
            Self::V2 => "memory.events",
        }
    }
}

/// A control group that limits memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cgroup {
    version: Version,
    pub(super) folder: PathBuf,
    /// The directory of the outermost visible group.
    root: PathBuf,
}

impl Cgroup {
    /// Returns this process's group, or `None` if there is none or it is not visible.
    pub(super) fn current(proc: &Path) -> Option<Self> {
        Self::for_controller(proc, "memory")
    }

    fn for_controller(proc: &Path, controller: &str) -> Option<Self> {
        let groups = kernel_file::read(proc.join("self/cgroup")).ok()?;
        let mounts = kernel_file::read(proc.join("self/mountinfo")).ok()?;
        let (version, mut path) = parse_cgroup(&groups, controller)?;
        if path.ends_with(MAIN_GROUP) {
            path.pop();
        }
        let (mount_root, root) = parse_mount(&mounts, version, controller)?;
        // If the outer groups are hidden, the path may be outside the mount. In that case the mount
        // point is the group's own directory.
        let inner = path.strip_prefix(&mount_root).unwrap_or(Path::new(""));
        let folder = root.join(inner);
        Some(Self {
            version,
            folder: if folder.is_dir() {
                folder
            } else {
                root.clone()
            },
            root,
        })
    }

    /// Returns the group that holds the ranks without a memory limit. `base` is the value of
    /// `--cgroup`. In v1, such ranks stay in the worker's memory group.
    pub(super) fn of_ranks(proc: &Path, base: Option<&Path>) -> Option<Self> {
        let own = Self::current(proc)?;
        match base {
            Some(path) if own.version == Version::V2 => own.at(path),
            _ => Some(own),
        }
    }

    /// Returns the group with this absolute path in the same hierarchy, if it exists.
    fn at(self, path: &Path) -> Option<Self> {
        let folder = self.root.join(path.strip_prefix("/").ok()?);
        folder.is_dir().then_some(Self { folder, ..self })
    }

    /// Returns this group and its ancestors, innermost first.
    pub(super) fn with_parents(&self) -> Vec<Self> {
        let folders = self.folder.ancestors();
        let visible = folders.take_while(|folder| folder.starts_with(&self.root));
        visible
            .map(|folder| Self {
                folder: folder.to_owned(),
                ..self.clone()
            })
            .collect()
    }

    /// Returns the file that counts OOM kills.
    pub(super) fn events(&self) -> PathBuf {
        self.folder.join(self.version.events_file())
    }

    /// Returns how often the group hit its own limit with no memory left to reclaim. Cgroup v1
    /// counts every time the limit is hit.
    pub(super) fn num_at_limit(&self) -> Option<u64> {
        match self.version {
            Version::V1 => {
                let text = self.read("memory.failcnt").ok()?;
                std::str::from_utf8(&text).ok()?.trim().parse().ok()
            }
            Version::V2 => parse_field(&self.read("memory.events").ok()?, "oom"),
        }
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        kernel_file::read(self.folder.join(name))
    }

    pub(super) fn limit_bytes(&self) -> Option<u64> {
        let parse_u64 = |text: Vec<u8>| std::str::from_utf8(&text).ok()?.trim().parse::<u64>().ok();
        let own_limit = self
            .read(self.version.limit_file())
            .ok()
            .and_then(parse_u64);
        let inherited_limit = match self.version {
            Version::V1 => self.stat("hierarchical_memory_limit"),
            Version::V2 => None,
        };
        let limits = own_limit.into_iter().chain(inherited_limit);
        limits.filter(|bytes| *bytes < NO_LIMIT).min()
    }

    /// Returns the group's memory use, excluding the page cache, which the kernel reclaims under
    /// memory pressure.
    pub(super) fn used_bytes(&self) -> Option<u64> {
        let text = self.read(self.version.usage_file()).ok()?;
        let usage: u64 = std::str::from_utf8(&text).ok()?.trim().parse().ok()?;
        let names = match self.version {
            Version::V1 => ["total_inactive_file", "total_active_file"],
            Version::V2 => ["inactive_file", "active_file"],
        };
        let files = names.map(|name| self.stat(name).unwrap_or_default());
        Some(usage.saturating_sub(files.iter().sum()))
    }

    fn stat(&self, name: &str) -> Option<u64> {
        parse_field(&self.read("memory.stat").ok()?, name)
    }
}

/// Returns the version and directory of this process's group for a controller.
pub(crate) fn own_group(controller: &str) -> Option<(Version, PathBuf)> {
    let group = Cgroup::for_controller(Path::new("/proc"), controller)?;
    Some((group.version, group.folder))
}

/// Returns the version and directory of an existing group, whose path is as in `/proc/PID/cgroup`.
pub(crate) fn find_group(controller: &str, path: &Path) -> Option<(Version, PathBuf)> {
    let group = Cgroup::for_controller(Path::new("/proc"), controller)?.at(path)?;
    Some((group.version, group.folder))
}

/// Parses the version and path of a process's group from its `cgroup` file. If v1 has the
/// controller, v2 does not.
fn parse_cgroup(groups: &[u8], controller: &str) -> Option<(Version, PathBuf)> {
    let mut v2_group = None;
    for line in groups.split(|byte| *byte == b'\n') {
        let mut fields = line.splitn(3, |byte| *byte == b':');
        let (Some(_), Some(controllers), Some(path)) =
            (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };
        let path = PathBuf::from(OsStr::from_bytes(path));
        if controllers
            .split(|byte| *byte == b',')
            .any(|name| name == controller.as_bytes())
        {
            return Some((Version::V1, path));
        }
        if controllers.is_empty() {
            v2_group = Some((Version::V2, path));
        }
    }
    v2_group
}

/// Parses the mounted group and its mount point from the `mountinfo` file (proc_pid_mountinfo(5)).
fn parse_mount(mounts: &[u8], version: Version, controller: &str) -> Option<(PathBuf, PathBuf)> {
    mounts.split(|byte| *byte == b'\n').find_map(|line| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let separator = fields.iter().position(|field| *field == b"-")?;
        let options = fields.get(separator + 3)?;
        let is_match = match (version, *fields.get(separator + 1)?) {
            (Version::V1, b"cgroup") => options
                .split(|byte| *byte == b',')
                .any(|option| option == controller.as_bytes()),
            (Version::V2, kind) => kind == b"cgroup2",
            _ => false,
        };
        let path = |index: usize| Some(PathBuf::from(OsStr::from_bytes(fields.get(index)?)));
        is_match.then_some((path(3)?, path(4)?))
    })
}

/// Returns the number after `name` on the line that starts with `name`.
pub(crate) fn parse_field(text: &[u8], name: &str) -> Option<u64> {
    let mut lines = text.split(|byte| *byte == b'\n');
    let rest = lines.find_map(|line| {
        let rest = line.strip_prefix(name.as_bytes())?;
        rest.first()
            .is_some_and(u8::is_ascii_whitespace)
            .then_some(rest)
    })?;
    let word = std::str::from_utf8(rest).ok()?.split_whitespace().next()?;
    word.parse().ok()
}
