//! Detection of network file systems, whose files other machines probably see too.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};

/// The `statfs` magic numbers of network and cluster file systems.
const NETWORK_FILE_SYSTEMS: [u32; 17] = [
    0x0000_6969, // NFS
    0x0bd0_0bd0, // Lustre
    0x00c3_6400, // Ceph
    0x4750_4653, // GPFS
    0x1983_0326, // BeeGFS
    0x0000_517b, // SMB
    0xfe53_4d42, // SMB 2 and 3
    0xff53_4d42, // CIFS
    0x6573_5546, // FUSE: GlusterFS, JuiceFS, SSHFS, mounted buckets
    0x5346_414f, // OpenAFS
    0x6b41_4653, // kAFS
    0x7375_7245, // Coda
    0x0116_1970, // GFS2
    0x7461_636f, // OCFS2
    0x2003_0528, // OrangeFS
    0xaad7_aaea, // PanFS
    0x1803_1977, // WekaFS
];

/// Whether `path` is on a network file system. A path that does not exist yet is judged by its
/// nearest existing ancestor.
#[must_use]
pub fn is_network_file_system(path: &Path) -> bool {
    let Ok(path) = std::path::absolute(path) else {
        return false;
    };
    (path.ancestors())
        .find_map(|ancestor| rustix::fs::statfs(ancestor).ok())
        .is_some_and(|stats| NETWORK_FILE_SYSTEMS.contains(&(stats.f_type as u32)))
}

/// Opens a directory as a handle for other calls, which needs no permission to read it.
pub(crate) fn open_folder(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?)
}

/// Returns a number that identifies the mount of an open directory. Unlike the device number, it
/// also distinguishes a bind mount of the same file system.
pub(crate) fn mount_id(folder: BorrowedFd<'_>) -> io::Result<u64> {
    if let Ok(status) = rustix::fs::statx(folder, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)
        && status.stx_mask & StatxFlags::MNT_ID.bits() != 0
    {
        return Ok(status.stx_mnt_id);
    }
    // Before Linux 5.8, only /proc has the id. Some sandboxes have neither.
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", folder.as_raw_fd()));
    let info = info.unwrap_or_default();
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    match id.and_then(|id| id.trim().parse().ok()) {
        Some(id) => Ok(id),
        None => Ok(rustix::fs::fstat(folder)?.st_dev),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_file_system_is_local() {
        assert!(!is_network_file_system(Path::new("/proc/self")));
        assert!(!is_network_file_system(Path::new("/proc/no/such/file")));
    }
}
