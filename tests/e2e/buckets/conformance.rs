//! The contract of `muster_storage::Store`, checked against each implementation.

use std::io::{ErrorKind, Read as _, Write as _};
use std::sync::Arc;

use muster_storage::{Object, Store};
use muster_tests::S3;

#[test]
fn folder_store_conforms() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().display();
    check(
        &|prefix| muster_storage::open(&format!("file://{root}/{prefix}")).unwrap(),
        &|name| {
            let path = folder.path().join(format!("unfinished/.{name}.17-0.tmp"));
            std::fs::write(path, "half").unwrap();
        },
    );
}

#[test]
fn bucket_store_conforms() {
    let Some(s3) = S3::enter("bucket_store_conforms") else {
        return;
    };
    check(
        &|prefix| muster_storage::open_with(&s3.url(prefix), s3.variables()).unwrap(),
        &|name| s3.abandon_upload(&format!("unfinished/{name}")),
    );
}

/// `interrupt` leaves an unfinished write of a name in the store `unfinished`.
fn check(open: &dyn Fn(&str) -> Arc<dyn Store>, interrupt: &dyn Fn(&str)) {
    missing_objects_are_reported(&*open("missing"));
    objects_of_any_size_round_trip(&*open("sizes"));
    listings_are_complete_and_sorted(&*open("list"), &*open("listed-too"));
    names_stay_inside_the_store(&*open("names/inner"));
    only_abandoned_writes_are_removed(&*open("unfinished"), interrupt);
    let store = open("runtime");
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(async {
        store.put("a", &[b"inside a runtime"]).unwrap();
        assert_eq!(download(&*store, "a"), b"inside a runtime");
    });
}

/// Returns bytes whose period divides no part size, so that misplaced parts are detected.
pub(super) fn pattern(len: usize) -> Vec<u8> {
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(len / 251 + 1);
    bytes.truncate(len);
    bytes
}

pub(super) fn download(store: &dyn Store, name: &str) -> Vec<u8> {
    let mut file = tempfile::tempfile().unwrap();
    let mut bytes = Vec::new();
    file.write_all(b"earlier content of the file").unwrap();
    let len = store.get(name, &mut file).unwrap();
    assert_eq!(file.read_to_end(&mut bytes).unwrap() as u64, len);
    bytes
}

fn names(objects: Vec<Object>) -> Vec<String> {
    objects.into_iter().map(|object| object.name).collect()
}

fn missing_objects_are_reported(store: &dyn Store) {
    store.check_writable().unwrap();
    assert_eq!(store.list().unwrap(), []);
    assert_eq!(store.head("a").unwrap(), None);
    store.delete("a").unwrap();
    let mut file = tempfile::tempfile().unwrap();
    for error in [
        store.read("a").unwrap_err(),
        store.get("a", &mut file).unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        assert!(error.to_string().contains("missing/a"), "{error}");
    }
}

fn objects_of_any_size_round_trip(store: &dyn Store) {
    let mut versions = Vec::new();
    // The largest object has several parts on the way up, and several ranges on the way down.
    for len in [0, 1, (33 << 20) + 7, 1000] {
        let bytes = pattern(len);
        let (first, second) = bytes.split_at(len / 3);
        store.put("a b+é%20", &[first, b"", second]).unwrap();
        assert!(download(store, "a b+é%20") == bytes, "{len} bytes");
        let mut tail = vec![0; len - len / 2 + 1];
        let read_tail = |into: &mut [u8]| store.read_range("a b+é%20", len as u64 / 2, into);
        assert!(read_tail(&mut tail).is_err(), "{len} bytes");
        tail.pop();
        assert!(len == 0 || read_tail(&mut tail).is_ok() && tail == bytes[len / 2..]);
        let object = store.head("a b+é%20").unwrap().unwrap();
        assert_eq!(object.bytes, len as u64);
        assert_eq!(store.list().unwrap(), std::slice::from_ref(&object));
        assert!(!versions.contains(&object.version));
        versions.push(object.version);
    }
    assert_eq!(store.read("a b+é%20").unwrap(), pattern(1000));
    store.delete("a b+é%20").unwrap();
    assert_eq!(store.list().unwrap(), []);
}

fn listings_are_complete_and_sorted(store: &dyn Store, sibling: &dyn Store) {
    let top: Vec<String> = (10..35).map(|number| number.to_string()).collect();
    let nested = ["a/b/c", "a/d", "e/f"].map(str::to_owned);
    let all = [&top[..], &nested[..]].concat();
    for name in all.iter().rev() {
        store.put(name, &[b"x"]).unwrap();
    }
    sibling.put("other", &[b"x"]).unwrap();
    assert_eq!(names(store.list().unwrap()), all);
    let children = store.children().unwrap();
    assert_eq!(children.folders, ["a", "e"]);
    assert_eq!(names(children.objects), top);
}

fn names_stay_inside_the_store(store: &dyn Store) {
    for name in ["", "../a", "/a", "a//b", "a/./b", "a/"] {
        let error = store.put(name, &[b"x"]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{name:?}: {error}");
    }
}

fn only_abandoned_writes_are_removed(store: &dyn Store, interrupt: &dyn Fn(&str)) {
    store.put("old", &[b"complete"]).unwrap();
    interrupt("old");
    interrupt("new");
    assert_eq!(names(store.list().unwrap()), ["old"]);
    let remove = |wanted: &str| store.remove_unfinished(&|name: &str| name == wanted);
    let counts = ["old", "old", "new"].map(|name| remove(name).unwrap().len());
    assert_eq!(counts, [1, 0, 1]);
    assert_eq!(store.read("old").unwrap(), b"complete");
}
