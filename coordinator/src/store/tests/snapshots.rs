//! Tests of a log that starts from a snapshot.

use super::super::SizeLimits;
use super::*;

fn snapshot_meta(index: u64, term: u64) -> SnapshotMeta {
    SnapshotMeta {
        index,
        term,
        membership: Membership {
            voters: [1, 2, 3].map(ReplicaId).into(),
            learners: [4].map(ReplicaId).into(),
        },
    }
}

#[test]
fn log_with_a_snapshot_starts_after_the_discarded_entries() {
    let folder = five_entries();
    let (mut store, ..) = Store::open(folder.path()).unwrap();
    store.set_snapshot(&snapshot_meta(4, 1));
    // Discard fewer entries than the snapshot covers.
    store.discard(2);
    store.append(&entries(6..=6, 1), None, None).unwrap();
    store.sync().unwrap();
    drop(store);
    let expected = |entries| Recovered {
        hard_state: hard_state(1),
        start: snapshot_meta(4, 1),
        entries,
    };
    assert_eq!(reopen(folder.path()).unwrap(), expected(entries(3..=6, 1)));
    let (mut store, ..) = Store::open(folder.path()).unwrap();
    store.discard(9);
    let gap = store.append(&entries(4..=4, 1), None, None);
    assert!(
        matches!(gap, Err(StoreError::Gap { expected: 5, .. })),
        "{gap:?}"
    );
    store.sync().unwrap();
    drop(store);
    assert_eq!(reopen(folder.path()).unwrap(), expected(entries(5..=6, 1)));
}

#[test]
fn restored_snapshot_replaces_the_whole_log() {
    let folder = five_entries();
    let (mut store, ..) = Store::open(folder.path()).unwrap();
    let later = snapshot_meta(40, 3);
    store
        .append(&[], Some(hard_state(3)), Some(&later))
        .unwrap();
    store.append(&entries(41..=42, 3), None, None).unwrap();
    store.sync().unwrap();
    drop(store);
    let expected = Recovered {
        hard_state: hard_state(3),
        start: later,
        entries: entries(41..=42, 3),
    };
    assert_eq!(reopen(folder.path()).unwrap(), expected);
}

#[test]
fn old_entries_after_a_restored_snapshot_do_not_reappear() {
    let folder = five_entries();
    let (mut store, ..) = Store::open(folder.path()).unwrap();
    store.append(&[], None, Some(&snapshot_meta(3, 2))).unwrap();
    store.sync().unwrap();
    drop(store);
    let mut expected = Recovered {
        hard_state: hard_state(1),
        start: snapshot_meta(3, 2),
        entries: Vec::new(),
    };
    assert_eq!(reopen(folder.path()).unwrap(), expected);
    let (mut store, ..) = Store::open(folder.path()).unwrap();
    store.append(&entries(4..=4, 2), None, None).unwrap();
    store.sync().unwrap();
    drop(store);
    expected.entries = entries(4..=4, 2);
    assert_eq!(reopen(folder.path()).unwrap(), expected);
}

#[test]
fn files_of_discarded_entries_are_removed() {
    let folder = tempfile::tempdir().unwrap();
    let limits = SizeLimits {
        file_bytes: 16 << 10,
        total_bytes: 64 << 10,
    };
    let (mut store, ..) = Store::open_with_limits(folder.path(), limits).unwrap();
    for index in 1..=3000 {
        store.append(&[entry(index, 1)], None, None).unwrap();
        if index % 100 == 0 {
            store.set_snapshot(&snapshot_meta(index - 20, 1));
            store.discard(index - 30);
        }
        store.sync().unwrap();
    }
    drop(store);
    let num_files = list_files(folder.path()).len();
    assert!(num_files < 12, "{num_files} files");
    let recovered = reopen(folder.path()).unwrap();
    assert_eq!(recovered.start, snapshot_meta(2980, 1));
    assert_eq!(recovered.entries, entries(2971..=3000, 1));
}
