//! Mounts overlay file systems in a mount namespace of this process's own.

use std::ffi::{CString, OsStr};
use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{env, io};

use rustix::fs::{XattrFlags, setxattr};
use rustix::process::{getegid, geteuid};

/// The name by which the Python code finds the overlays in the mount table.
const SOURCE: &str = "muster-sandbox";

/// Covers `folders` with overlays that keep their files in `changes`, and returns a result for each.
/// The `writable` folders and all sockets stay the real ones. The process must have one thread.
pub(super) fn mount(
    folders: &[PathBuf],
    writable: &[PathBuf],
    changes: &Path,
) -> io::Result<Vec<io::Result<()>>> {
    if folders.is_empty() {
        return Ok(Vec::new());
    }
    let current_folder = env::current_dir();
    enter_namespace()?;
    fs::create_dir_all(changes)?;
    let attributes = attribute_option(changes)?;
    // The first mount may hide any of these paths, so open them all now.
    let originals: Vec<_> = folders.iter().map(|folder| open(folder)).collect();
    let is_covered = |path: &&PathBuf| folders.iter().any(|folder| path.starts_with(folder));
    let sockets = bound_sockets();
    let sockets = sockets.iter().filter(is_covered);
    let sockets: Vec<_> = sockets.map(|path| (path, open(path))).collect();
    let writable = writable.iter().filter(is_covered);
    let writable: Vec<_> = writable.map(|path| (path, open(path))).collect();
    // Relative paths need no escaping in the mount options.
    env::set_current_dir(changes)?;
    let results = (folders.iter().zip(originals).enumerate())
        .map(|(number, (folder, original))| cover(folder, &original?, number, attributes))
        .collect();
    for (path, socket) in sockets {
        // A socket cannot be reached through an overlay. Its server may have exited meanwhile.
        let _ = socket.and_then(|socket| uncover(path, &socket));
    }
    for (path, original) in writable {
        // The program may have removed a folder above it in an earlier run.
        fs::create_dir_all(path)?;
        uncover(path, &original?)?;
    }
    env::set_current_dir(current_folder.unwrap_or_else(|_| PathBuf::from("/")))?;
    Ok(results)
}

fn enter_namespace() -> io::Result<()> {
    let user = geteuid();
    let group = getegid().as_raw();
    // In a user namespace, root would lose its access to other users' files.
    if user.is_root() {
        unshare(libc::CLONE_NEWNS)?;
    } else {
        let user = user.as_raw();
        unshare(libc::CLONE_NEWUSER | libc::CLONE_NEWNS)?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    }
    // Mounts then propagate into the namespace, as an automounter needs, but never out of it.
    call_mount("", Path::new("/"), libc::MS_REC | libc::MS_SLAVE, "")
}

/// Returns the mount option for the kind of extended attribute that can mark a replaced folder.
fn attribute_option(changes: &Path) -> io::Result<&'static str> {
    let set = |name: &str| setxattr(changes, name, b"", XattrFlags::empty());
    if set("trusted.muster").is_ok() {
        return Ok("redirect_dir=on");
    }
    set("user.muster")?;
    Ok("userxattr")
}

fn cover(folder: &Path, original: &File, number: usize, attributes: &str) -> io::Result<()> {
    let upper = format!("upper-{number}");
    fs::create_dir_all(&upper)?;
    let mode = original.metadata()?.mode() | 0o700;
    fs::set_permissions(&upper, Permissions::from_mode(mode))?;
    // Without `volatile`, each unmount would flush the whole disk. It needs a new work folder.
    let work = format!("work-{number}-{}", std::process::id());
    fs::create_dir(&work)?;
    let lower = descriptor_path(original);
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work},volatile,{attributes}");
    call_mount(SOURCE, folder, 0, &options).map_err(|error| {
        io::Error::other(format!("mount an overlay on {}: {error}", folder.display()))
    })
}

fn uncover(path: &Path, original: &File) -> io::Result<()> {
    let flags = libc::MS_BIND | libc::MS_REC;
    call_mount(&descriptor_path(original), path, flags, "")
}

/// Returns the paths of this machine's Unix sockets.
fn bound_sockets() -> Vec<PathBuf> {
    let table = fs::read("/proc/net/unix").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let paths = table.lines().filter(|line| !line.contains(" @"));
    let paths = paths.filter_map(|line| fs::canonicalize(&line[line.find('/')?..]).ok());
    let mut paths: Vec<_> = paths.collect();
    paths.sort();
    paths.dedup();
    paths
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_PATH).open(path)
}

fn descriptor_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

#[expect(unsafe_code, reason = "a system call that std does not wrap")]
fn unshare(flags: libc::c_int) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and these flags leave the descriptor table shared.
    check(unsafe { libc::unshare(flags) })
}

#[expect(unsafe_code, reason = "a system call that std does not wrap")]
fn call_mount(source: &str, target: &Path, flags: libc::c_ulong, options: &str) -> io::Result<()> {
    let source = CString::new(source)?;
    let target = CString::new(OsStr::as_bytes(target.as_os_str()))?;
    let options = CString::new(options)?;
    // The kernel ignores the type for a bind mount and for a change of propagation.
    let kind = c"overlay".as_ptr();
    let options = options.as_ptr().cast();
    // SAFETY: all four strings end with NUL, and outlive the call.
    check(unsafe { libc::mount(source.as_ptr(), target.as_ptr(), kind, flags, options) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
