//! Joins the user and mount namespaces of a container, as `nsenter` does.

#![allow(unsafe_code, reason = "system calls that have no safe wrapper here")]

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use nix::libc;
use serde::{Deserialize, Serialize};

use crate::shared_files::descriptor_path;

/// `_LINUX_CAPABILITY_VERSION_3`; see capset(2).
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// The files in `/proc` that lead to a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespacePaths {
    /// `None` if the container has no user namespace of its own, as for root.
    user: Option<PathBuf>,
    mount: PathBuf,
    pub(super) root: PathBuf,
}

/// The open namespaces of a container. They exist for at least as long as this value.
#[derive(Debug)]
pub struct Namespaces {
    user: Option<File>,
    mount: File,
    root: File,
}

impl NamespacePaths {
    /// Opens the namespaces.
    ///
    /// # Errors
    /// Returns an error if the process that holds them has exited.
    pub fn open(&self) -> io::Result<Namespaces> {
        Ok(Namespaces {
            user: self.user.as_ref().map(File::open).transpose()?,
            mount: File::open(&self.mount)?,
            root: File::open(&self.root)?,
        })
    }
}

impl Namespaces {
    /// Opens the namespaces of a process in a container.
    ///
    /// # Errors
    /// Returns an error if the process has exited, or belongs to another account.
    pub fn of_process(pid: u32) -> io::Result<Self> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let user = process.join("ns/user");
        let has_own_users = fs::read_link(&user).ok() != fs::read_link("/proc/self/ns/user").ok();
        let paths = NamespacePaths {
            user: has_own_users.then_some(user),
            mount: process.join("ns/mnt"),
            root: process.join("root"),
        };
        paths.open()
    }

    /// Returns paths that are valid for as long as this value exists.
    #[must_use]
    pub fn paths(&self) -> NamespacePaths {
        let path = |file: &File| PathBuf::from(descriptor_path(file.as_raw_fd()));
        NamespacePaths {
            user: self.user.as_ref().map(path),
            mount: path(&self.mount),
            root: path(&self.root),
        }
    }

    /// Moves this process to the container's root directory. This only makes system calls, so it
    /// may run between fork and exec.
    ///
    /// # Errors
    /// Returns an error if the process has several threads, or the kernel refuses.
    pub fn join(&self) -> io::Result<()> {
        for namespace in self.user.iter().chain([&self.mount]) {
            // SAFETY: the call takes no pointers.
            if unsafe { libc::setns(namespace.as_raw_fd(), 0) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        // On some file systems, Apptainer cannot make the image the root of its namespace.
        rustix::process::fchdir(&self.root)?;
        rustix::process::chroot(c".")?;
        if self.user.is_some() {
            drop_capabilities()?;
        }
        Ok(())
    }
}

/// Gives up the capabilities that joining a user namespace grants in it.
fn drop_capabilities() -> io::Result<()> {
    let mut header = [CAPABILITY_VERSION, 0];
    let empty_sets = [0u32; 6];
    // SAFETY: the arrays have the layouts of the header and the data of that version.
    if unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), empty_sets.as_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
