//! The default settings of a program's memory allocator.
//!
//! Each training step frees and allocates the same large tensors. By default, glibc returns them to
//! the system, and the next step faults them in again, 4 KiB at a time.

pub(super) const VARIABLE: &str = "GLIBC_TUNABLES";

/// Requests transparent huge pages (glibc 2.35 and later), allocates blocks of up to 32 MiB from
/// the heap, and keeps up to 256 MiB of free memory at the top of the heap. Larger blocks are still
/// returned to the system, because they would fragment the heap. Other C libraries ignore the
/// variable.
const TUNABLES: &str = "glibc.malloc.hugetlb=1:glibc.malloc.mmap_threshold=33554432:\
                        glibc.malloc.trim_threshold=268435456";

/// Turns off the caches of small blocks. Their blocks keep the free ones between them from merging,
/// so each layer that FSDP gathers would take new memory, and the heap would outgrow the whole model.
const SHARDED_TUNABLES: &str = "glibc.malloc.tcache_count=0:glibc.malloc.mxfast=0";

/// The main use of a program's heap.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HeapUse {
    /// A whole model, or only what a GPU does not hold.
    General,
    /// The part of a model that a member of a replica group trains on CPUs.
    ShardedModel,
}

/// Returns the default value of [`VARIABLE`], unless the user has configured the allocator.
/// `names` lists the program's other environment variables.
pub(super) fn default_tunables(
    heap: HeapUse,
    mut names: impl Iterator<Item = String>,
) -> Option<String> {
    // Many platforms limit the number of arenas, which the defaults do not affect.
    let is_setting = |name: &str| name.starts_with("MALLOC_") && !name.starts_with("MALLOC_ARENA_");
    if names.any(|name| name == VARIABLE || is_setting(&name)) {
        return None;
    }
    Some(match heap {
        HeapUse::General => TUNABLES.to_owned(),
        HeapUse::ShardedModel => format!("{TUNABLES}:{SHARDED_TUNABLES}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_apply_only_if_the_user_has_not_configured_the_allocator() {
        for (name, applies) in [
            ("HOME", true),
            ("MALLOC_ARENA_MAX", true),
            ("GLIBC_TUNABLES", false),
            ("MALLOC_TRIM_THRESHOLD_", false),
        ] {
            let names = ["PATH", name].map(str::to_owned).into_iter();
            let tunables = default_tunables(HeapUse::General, names);
            assert_eq!(tunables.is_some(), applies, "{name}");
        }
    }
}
