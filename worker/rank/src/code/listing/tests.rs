//! Tests of links, obsolete versions and forged listings.

use serde_json::json;

use super::*;

#[test]
fn links_work_elsewhere_and_only_a_restore_creates_those_that_leave() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let root = source.path();
    fs::create_dir(root.join("a")).unwrap();
    let mut listing = Listing::default();
    let odd = PathBuf::from(OsString::from_vec(b"a/\xff".to_vec()));
    for (name, destination, is_listed) in [
        (Path::new("a/up"), Path::new("../b"), true),
        (&odd, &root.join("b"), true),
        (Path::new("a/root"), Path::new(".."), true),
        (Path::new("a/out"), Path::new("../../b"), false),
        (Path::new("through"), Path::new("a/root/.."), false),
        (Path::new("absolute"), Path::new("/etc"), false),
    ] {
        symlink(destination, root.join(name)).unwrap();
        let entry = (name.to_owned(), root.join(name).symlink_metadata().unwrap());
        let is_added = listing.add(root, &entry, &SharedVersions::default());
        assert_eq!(is_added, is_listed, "{name:?}");
    }
    let text = serde_json::to_string(&listing).unwrap();
    let listing: Listing = serde_json::from_str(&text).unwrap();
    fs::write(target.path().join("b"), "restored").unwrap();
    listing.apply(target.path()).unwrap();
    let absolute = target.path().join("absolute");
    assert!(absolute.symlink_metadata().is_err());
    listing.add_outward_links(target.path()).unwrap();
    assert_eq!(fs::read_link(absolute).unwrap(), Path::new("/etc"));
    for name in [Path::new("a/up"), &odd, Path::new("a/root/b")] {
        assert_eq!(fs::read(target.path().join(name)).unwrap(), b"restored");
    }
}

/// Lists a directory as a store does, without the file `omitted`.
fn store(root: &Path, shared: &mut SharedVersions, omitted: &str) -> Listing {
    let entries = archive::list(root, |_| false).unwrap();
    let mut listing = Listing::default();
    for entry in &entries {
        listing.add(root, entry, shared);
    }
    listing.retain_files(|name| name != Path::new(omitted));
    listing.obsolete = shared.missing_from(&entries);
    shared.add(&listing);
    listing
}

#[test]
fn file_that_never_arrived_is_not_obsolete() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for name in ["large", "small"] {
        fs::write(first.path().join(name), name).unwrap();
    }
    let mut received = SharedVersions::default();
    received.add(&store(
        first.path(),
        &mut SharedVersions::default(),
        "large",
    ));
    let emptied = store(second.path(), &mut received, "");
    delete_versions(first.path(), &emptied.obsolete).unwrap();
    assert!(first.path().join("large").exists() && !first.path().join("small").exists());
}

#[test]
fn file_that_returns_under_its_old_name_is_not_obsolete() {
    let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [model, backup] = ["model", "backup"].map(|name| source.path().join(name));
    let mut shared = SharedVersions::default();
    fs::write(&model, "").unwrap();
    store(source.path(), &mut shared, "");
    fs::rename(&model, &backup).unwrap();
    let renamed = store(source.path(), &mut shared, "");
    assert!(renamed.is_obsolete(Path::new("model"), &backup));

    fs::rename(&backup, &model).unwrap();
    let returned = store(source.path(), &mut shared, "");
    let restored = target.path().join("model");
    fs::write(&restored, "").unwrap();
    returned.apply(target.path()).unwrap();
    for listing in [renamed, returned] {
        assert!(!listing.is_obsolete(Path::new("model"), &restored));
    }
}

#[test]
fn forged_listing_changes_nothing_outside_its_folder() {
    let link = |target: &str| json!({ "link": target });
    for entries in [
        vec![("../outside", json!("file"))],
        vec![("..", json!("folder"))],
        vec![("a", link("../outside"))],
        vec![("././a", link("../outside"))],
        vec![("a", link(".")), ("a/b", link("../outside"))],
    ] {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("root");
        fs::create_dir(&root).unwrap();
        let entry =
            |(name, kind)| json!({ "name": name, "kind": kind, "mode": 0, "modified_ns": 0 });
        let listing =
            json!({ "entries": Vec::from_iter(entries.into_iter().map(entry)), "obsolete": [] });
        let listing: Listing = serde_json::from_value(listing).unwrap();
        assert!(listing.apply(&root).is_err(), "{listing:?}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
