//! Detection of network file systems, whose files other machines probably see too.

use std::path::Path;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_file_system_is_local() {
        assert!(!is_network_file_system(Path::new("/proc/self")));
        assert!(!is_network_file_system(Path::new("/proc/no/such/file")));
    }
}
