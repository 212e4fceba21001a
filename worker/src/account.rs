//! Unix accounts: looks them up through NSS, and starts processes under them.

#![allow(unsafe_code, reason = "calls into the C library")]

use std::ffi::{CString, OsString, c_int};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::unistd::{Gid, User, geteuid, getgrouplist};
use rustix::fs::Mode;
use rustix::io::{FdFlags, fcntl_setfd};
use tokio::process::Command;

/// The worker's variables that other accounts inherit. A trailing `*` matches any suffix.
const INHERITED: &[&str] = &[
    "PATH",
    "LD_LIBRARY_PATH",
    "LANG",
    "LC_*",
    "TZ",
    "MUSTER_*",
    "OTEL_*",
    "CUDA_*",
    "NVIDIA_*",
    "NCCL_*",
    "GLOO_*",
    "UCX_*",
    "FI_*",
    "OMP_*",
    "MKL_*",
    "PYTORCH_*",
    "TORCH_NCCL_*",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "AWS_CA_BUNDLE",
    "AWS_ENDPOINT_URL*",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_EC2_METADATA_*",
];

/// The exceptions among those: credentials, and the worker's own folders.
const WITHHELD: &[&str] = &[
    "MUSTER_TOKEN*",
    "MUSTER_LOGIN",
    "MUSTER_STATE",
    "MUSTER_CACHE",
    "MUSTER_KERNELS",
    "CUDA_CACHE_PATH",
    "PYTORCH_KERNEL_CACHE_PATH",
    "OTEL_EXPORTER_OTLP_HEADERS",
    "OTEL_EXPORTER_OTLP_TRACES_HEADERS",
    "OTEL_EXPORTER_OTLP_METRICS_HEADERS",
    "OTEL_EXPORTER_OTLP_LOGS_HEADERS",
];

/// A Unix account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) name: String,
    pub(crate) uid: u32,
    gid: u32,
    groups: Vec<u32>,
    home: OsString,
}

impl Account {
    /// Returns the account with exactly this name, if any. May block on a directory service.
    ///
    /// # Errors
    /// Returns an error if the user database cannot be read.
    pub(crate) fn by_name(name: &str) -> io::Result<Option<Self>> {
        let Ok(c_name) = CString::new(name) else {
            return Ok(None);
        };
        // Some directories ignore case, which would give two of the cluster's users one account.
        let Some(user) = found(User::from_name(name))?.filter(|user| user.name == name) else {
            return Ok(None);
        };
        let groups = getgrouplist(&c_name, user.gid)?;
        Ok(Some(Self {
            name: user.name,
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
            groups: Vec::from_iter(groups.into_iter().map(Gid::as_raw)),
            home: user.dir.into_os_string(),
        }))
    }

    /// Returns the name of this process's account, if it has one.
    ///
    /// # Errors
    /// Returns an error if the user database cannot be read.
    pub(crate) fn current_name() -> io::Result<Option<String>> {
        Ok(found(User::from_uid(geteuid()))?.map(|user| user.name))
    }

    /// Returns the ids of a running process, without a name or supplementary groups.
    pub(crate) fn of_process(pid: u32) -> Option<Self> {
        let status = std::fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let id = |label: &str| {
            let ids = status.lines().find_map(|line| line.strip_prefix(label))?;
            ids.split_whitespace().next()?.parse().ok()
        };
        Some(Self {
            uid: id("Uid:")?,
            gid: id("Gid:")?,
            ..Self::default()
        })
    }

    /// Whether this process runs under the account.
    pub(crate) fn is_current(&self) -> bool {
        self.uid == rustix::process::geteuid().as_raw()
    }

    /// Runs `read` with permission to read the `/proc` files of one of the account's processes. Root
    /// lacks that without `CAP_SYS_PTRACE`, as in a pod. This thread then uses the account's ids for
    /// file access in the meantime, so `read` must not await.
    pub(crate) fn inspect<T>(&self, pid: u32, read: impl FnOnce() -> T) -> T {
        let access = std::fs::read_link(format!("/proc/{pid}/exe"));
        if !access.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            return read();
        }
        let _previous = FileIds::switch(self.uid, self.gid);
        read()
    }

    /// Gives a file or pipe that the worker has created to the account. A process can then reopen
    /// it, as `/dev/stderr` does.
    ///
    /// # Errors
    /// Returns an error if the owner cannot be changed.
    pub(crate) fn own(&self, file: &OwnedFd) -> io::Result<()> {
        std::os::unix::fs::fchown(file, Some(self.uid), Some(self.gid))
    }

    /// Makes `command` run under the account, in a new session and with a minimal environment. The
    /// process inherits no descriptor but its standard streams and `inherited`. Variables that are
    /// set later take effect only after the switch.
    pub(crate) fn configure(&self, command: &mut Command, inherited: Option<File>) {
        let variables = std::env::vars_os();
        command
            .env_clear()
            .envs(variables.filter(|(name, _)| name.to_str().is_some_and(is_inherited)))
            .env("HOME", &self.home)
            .env("USER", &self.name)
            .env("LOGNAME", &self.name)
            .current_dir("/");
        let account = self.clone();
        let descriptors = open_descriptors();
        // SAFETY: between fork and exec, the closure only makes system calls. It does not allocate.
        unsafe {
            command.pre_exec(move || account.enter(inherited.as_ref(), descriptors.as_deref()));
        }
    }

    /// Switches a forked child to the account for good. `descriptors` lists the worker's own.
    fn enter(&self, inherited: Option<&File>, descriptors: Option<&[c_int]>) -> io::Result<()> {
        let check = |result: c_int| match result {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        };
        // A job could type commands into the terminal of root's session.
        rustix::process::setsid()?;
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        // Hide the descriptors that the worker itself inherited.
        // SAFETY: the call takes no pointers, and closes nothing before exec.
        let result = unsafe {
            libc::syscall(
                libc::SYS_close_range,
                3,
                u32::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            )
        };
        // Linux before 5.11 lacks that call, and some seccomp profiles deny it.
        if result != 0 {
            for descriptor in descriptors.ok_or_else(io::Error::last_os_error)? {
                // SAFETY: the call takes no pointers. It fails only for a closed descriptor.
                unsafe { libc::fcntl(*descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
            }
        }
        if let Some(file) = inherited {
            fcntl_setfd(file, FdFlags::empty())?;
        }
        // SAFETY: the pointer and the length describe `groups`.
        check(unsafe { libc::setgroups(self.groups.len(), self.groups.as_ptr()) })?;
        // SAFETY: the call takes no pointers.
        check(unsafe { libc::setgid(self.gid) })?;
        // SAFETY: the call takes no pointers.
        check(unsafe { libc::setuid(self.uid) })?;
        // An account with passwordless sudo must not give its jobs root.
        let on: libc::c_ulong = 1;
        let unused: libc::c_ulong = 0;
        // SAFETY: this option takes no pointers.
        check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused) })
    }
}

/// The ids with which a thread has accessed files before. Dropping this restores them.
struct FileIds {
    uid: u32,
    gid: u32,
}

impl FileIds {
    fn switch(uid: u32, gid: u32) -> Self {
        let (uid, gid) = set_file_ids(uid, gid);
        Self { uid, gid }
    }
}

impl Drop for FileIds {
    fn drop(&mut self) {
        set_file_ids(self.uid, self.gid);
    }
}

/// Sets the ids with which this thread accesses files, and returns the previous ones.
fn set_file_ids(uid: u32, gid: u32) -> (u32, u32) {
    // SAFETY: the call takes no pointers, and affects only the calling thread.
    let previous_group = unsafe { libc::setfsgid(gid) };
    // SAFETY: as above.
    let previous_user = unsafe { libc::setfsuid(uid) };
    (
        previous_user.cast_unsigned(),
        previous_group.cast_unsigned(),
    )
}

/// Returns this process's descriptors other than its standard streams, if they can be listed.
fn open_descriptors() -> Option<Vec<c_int>> {
    let mut descriptors = Vec::new();
    for entry in std::fs::read_dir("/proc/self/fd").ok()? {
        let descriptor: c_int = entry.ok()?.file_name().to_str()?.parse().ok()?;
        if descriptor > libc::STDERR_FILENO {
            descriptors.push(descriptor);
        }
    }
    Some(descriptors)
}

/// Whether a job under another account gets one of the worker's variables.
pub(crate) fn is_inherited(name: &str) -> bool {
    let matches = |pattern: &&str| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == *pattern,
    };
    INHERITED.iter().any(matches) && !WITHHELD.iter().any(matches)
}

/// Returns the result of a lookup. Some directory services report an unknown user as an error.
fn found(result: nix::Result<Option<User>>) -> io::Result<Option<User>> {
    match result {
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        result => Ok(result?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_found_by_their_exact_name() {
        let root = Account::by_name("root").unwrap().unwrap();
        assert!(root.uid == 0 && root.groups.contains(&root.gid), "{root:?}");
        for unknown in ["", "ROOT", "0", "root\0", "no such user"] {
            assert_eq!(Account::by_name(unknown).unwrap(), None, "{unknown:?}");
        }
    }

    #[test]
    fn tuning_variables_are_inherited_but_not_credentials_or_folders() {
        for name in [
            "PATH",
            "NCCL_DEBUG",
            "AWS_CA_BUNDLE",
            "MUSTER_LOG",
            "OTEL_EXPORTER_OTLP_ENDPOINT",
        ] {
            assert!(is_inherited(name), "{name}");
        }
        for name in [
            "MUSTER_TOKEN",
            "MUSTER_STATE",
            "XDG_CACHE_HOME",
            "HF_TOKEN",
            "HTTPS_PROXY",
            "PATH_",
        ] {
            assert!(!is_inherited(name), "{name}");
        }
    }
}
