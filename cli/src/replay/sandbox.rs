//! Keeps a replayed program from changing files, with Linux's Landlock.
//!
//! The Python package redirects the program's usual writes to a temporary folder. This denies the
//! rest: those of native libraries, of subprocesses, and of code before `import muster`.

#![expect(unsafe_code, reason = "the C library has no wrappers for Landlock")]

use std::fs::{self, File};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::{env, io, ptr};

use libc::{SYS_landlock_add_rule, SYS_landlock_create_ruleset, SYS_landlock_restrict_self};

/// The rights to write, create, remove and move files, from `linux/landlock.h`.
const WRITE_RIGHTS: u64 = 0b11_1111_1111_0010;
const TRUNCATE_RIGHT: u64 = 1 << 14;
const CREATE_RULESET_VERSION: u32 = 1;
const RULE_PATH_BENEATH: u32 = 1;

/// The folders in which libraries keep downloads and compiled code.
const CACHES_IN_HOME: [&str; 4] = [".cache", ".triton", ".nv", ".local/share/uv"];
const CACHE_VARIABLES: [&str; 10] = [
    "XDG_CACHE_HOME",
    "MUSTER_CACHE",
    "UV_CACHE_DIR",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "TORCH_HOME",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
];

#[repr(C, packed)]
struct PathBeneath {
    allowed_access: u64,
    parent_fd: i32,
}

/// Returns the user's cache folders, except any that contains the program.
pub(super) fn cache_folders(program_folder: &Path) -> Vec<PathBuf> {
    let home = PathBuf::from(env::var_os("HOME").unwrap_or_default());
    let named = CACHE_VARIABLES.into_iter().filter_map(env::var_os);
    let folders = named
        .map(PathBuf::from)
        .chain(CACHES_IN_HOME.map(|name| home.join(name)));
    (folders.filter(|it| it.is_absolute() && !program_folder.starts_with(it))).collect()
}

/// Returns the rights that this kernel can deny, or `None` without a suitable Landlock.
pub(super) fn deniable_rights() -> Option<u64> {
    let (none, flags) = (ptr::null::<u64>(), CREATE_RULESET_VERSION);
    // SAFETY: with this flag, the call reads no memory.
    match unsafe { libc::syscall(SYS_landlock_create_ruleset, none, 0_usize, flags) } {
        // Version 1 forbids every move between folders.
        ..=1 => None,
        2 => Some(WRITE_RIGHTS),
        _ => Some(WRITE_RIGHTS | TRUNCATE_RIGHT),
    }
}

/// Limits this thread and its later threads and children to devices and the `writable` folders.
pub(super) fn restrict_writes(writable: &[PathBuf]) -> io::Result<()> {
    let Some(rights) = deniable_rights() else {
        return Ok(());
    };
    let (attributes, size) = (&raw const rights, size_of::<u64>());
    // SAFETY: the call reads `size` bytes at a valid pointer.
    let fd = check(unsafe { libc::syscall(SYS_landlock_create_ruleset, attributes, size, 0) })?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    let _ruleset = unsafe { OwnedFd::from_raw_fd(fd) };
    for path in writable.iter().chain(&["/dev", "/proc"].map(PathBuf::from)) {
        // A rule needs an existing folder.
        let Ok(folder) = fs::create_dir_all(path).and_then(|()| File::open(path)) else {
            continue;
        };
        let rule = PathBeneath {
            allowed_access: rights,
            parent_fd: folder.as_raw_fd(),
        };
        let rule = &raw const rule;
        // SAFETY: the call reads a `landlock_path_beneath_attr`, whose layout the rule has.
        check(unsafe { libc::syscall(SYS_landlock_add_rule, fd, RULE_PATH_BENEATH, rule, 0) })?;
    }
    let [enable, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the call takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, enable, unused, unused, unused) };
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::syscall(SYS_landlock_restrict_self, fd, 0) }).map(drop)
}

fn check(result: libc::c_long) -> io::Result<i32> {
    match result {
        ..0 => Err(io::Error::last_os_error()),
        _ => Ok(result as i32),
    }
}
