//! Tests of filling, locking and eviction.

use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

/// The size of each entry's file. It dwarfs the blocks of the entry's directory.
const FILE_BYTES: usize = 100_000;

/// Returns a cache with room for `num_entries` entries.
fn cache_for(num_entries: u64) -> (tempfile::TempDir, Cache) {
    let folder = tempfile::tempdir().expect("a folder");
    let mut cache = Cache::open(&folder.path().join("new/cache")).expect("usable");
    cache.max_bytes = (2 * num_entries + 1) * FILE_BYTES as u64 / 2;
    (folder, cache)
}

/// Writes incompressible bytes, so that every file system allocates them.
fn write_file(folder: &Path) -> io::Result<()> {
    let mut bytes = vec![0; FILE_BYTES];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    fs::write(folder.join("file"), bytes)
}

fn get(cache: &Cache, key: &str) -> Entry {
    cache.entry("test", key, write_file).expect("filled")
}

fn keys(cache: &Cache) -> Vec<String> {
    let mut keys: Vec<String> = (Slot::all(&cache.folder).iter())
        .map(|slot| {
            slot.path()
                .file_name()
                .expect("a key")
                .display()
                .to_string()
        })
        .collect();
    keys.sort();
    keys
}

#[test]
fn concurrent_requests_fill_the_entry_once_at_its_final_path() {
    let (_folder, cache) = cache_for(1);
    let num_fills = AtomicU32::new(0);
    let request = || {
        let entry = cache.entry("test", "a", |path| {
            num_fills.fetch_add(1, Ordering::Relaxed);
            std::os::unix::fs::symlink(path, path.join("self"))
        });
        entry.expect("filled")
    };
    // Every entry stays alive, so a request that waited for the others to finish would hang.
    let entries: Vec<Entry> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(request)).collect();
        (threads.into_iter())
            .map(|thread| thread.join().expect("no panic"))
            .collect()
    });
    assert_eq!(num_fills.into_inner(), 1);
    for entry in entries {
        let target = fs::read_link(entry.path().join("self")).expect("a link");
        assert_eq!(target, entry.path());
    }
}

#[test]
fn failed_fill_leaves_nothing_and_can_be_retried() {
    let (_folder, cache) = cache_for(1);
    let failed = cache.entry("test", "a", |path| {
        write_file(path)?;
        Err(io::Error::other("no"))
    });
    assert_eq!(failed.expect_err("it failed").to_string(), "no");
    let remains = fs::read_dir(cache.folder.join("test")).expect("readable");
    assert_eq!(remains.count(), 0);
    assert!(get(&cache, "a").path().join("file").exists());
}

#[test]
fn interrupted_fill_is_never_used() {
    let (_folder, cache) = cache_for(5);
    for key in ["a", "b"] {
        // Like a kill, unwinding releases the locks and cleans up nothing.
        let interrupted = std::panic::catch_unwind(|| {
            cache.entry("test", key, |path| {
                fs::write(path.join("partial"), "x")?;
                std::panic::resume_unwind(Box::new(()))
            })
        });
        assert!(interrupted.is_err());
    }
    assert_eq!(keys(&cache), ["a", "b"]);
    let entry = get(&cache, "a");
    assert!(entry.path().join("file").exists() && !entry.path().join("partial").exists());
    assert_eq!(keys(&cache), ["a"], "the other partial entry is removed");
}

#[test]
fn deleted_entry_is_filled_again() {
    let (_folder, cache) = cache_for(1);
    fs::remove_dir_all(get(&cache, "a").path()).expect("ours");
    assert!(get(&cache, "a").path().join("file").exists());
}

#[test]
fn least_recently_used_entry_is_evicted() {
    let (_folder, cache) = cache_for(2);
    for key in ["a", "b", "a", "c"] {
        get(&cache, key);
    }
    assert_eq!(keys(&cache), ["a", "c"]);
}

#[test]
fn entries_in_use_are_not_evicted() {
    let (_folder, cache) = cache_for(1);
    let in_use = get(&cache, "a");
    get(&cache, "b");
    get(&cache, "c");
    assert_eq!(keys(&cache), ["a", "c"]);
    assert!(in_use.path().join("file").exists());
}

#[test]
fn full_disk_evicts_unused_entries_and_names_the_folder() {
    let (_folder, cache) = cache_for(5);
    let _in_use = get(&cache, "a");
    get(&cache, "b");
    let mut num_fills = 0;
    let result = cache.entry_with_retry("test", "c", |_| {
        num_fills += 1;
        Err(ErrorKind::StorageFull.into())
    });
    let message = result.expect_err("the disk is full").to_string();
    let folder = cache.folder.display();
    assert!(message.contains(&format!("{folder} is full")), "{message}");
    assert_eq!((num_fills, keys(&cache)), (2, vec!["a".to_owned()]));
}

#[test]
fn names_cannot_leave_the_cache() {
    let (_folder, cache) = cache_for(1);
    for name in ["", "..", "a/b", ".a.lock"] {
        for (kind, key) in [(name, "a"), ("test", name)] {
            let error = cache.entry(kind, key, write_file).expect_err("refused");
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
        }
    }
}

#[test]
fn folder_is_private_and_not_a_link() {
    let (folder, cache) = cache_for(1);
    fs::set_permissions(&cache.folder, fs::Permissions::from_mode(0o777)).expect("ours");
    Cache::open(&cache.folder).expect("usable");
    let mode = fs::metadata(&cache.folder).expect("it exists").mode();
    assert_eq!(mode & 0o777, 0o700);
    let link = folder.path().join("link");
    std::os::unix::fs::symlink(&cache.folder, &link).expect("writable");
    let error = Cache::open(&link).expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
}
