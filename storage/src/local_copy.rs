//! Local copies of remote files and folders, for code that reads only paths.
//!
//! A copy is an entry of the user's [`Cache`], and is not evicted until the process exits. Users do
//! not know its path, so messages pass through [`with_origins`], which names the original instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::archive::create_dirs;
use crate::cache::{Cache, Entry};
use crate::open::{open, open_parent};
use crate::store::{Object, Store};

/// The number of objects of a folder that are downloaded at once. Images are small, so their
/// download time is mostly latency.
const NUM_DOWNLOAD_THREADS: usize = 16;

/// The origin and cache entry of each copy that this process uses, by path.
type Copies = BTreeMap<String, (String, Entry)>;

fn copies() -> MutexGuard<'static, Copies> {
    static COPIES: Mutex<Copies> = Mutex::new(BTreeMap::new());
    COPIES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the path of a copy of `origin`, with the same file name. `version` identifies the
/// contents. If the cache has no such copy, `create` creates a file or folder at the given path.
///
/// # Errors
/// Returns the error of `create` or of the cache.
pub fn get_or_create(
    origin: &str,
    version: &str,
    mut create: impl FnMut(&Path) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let origin = origin.trim_end_matches('/');
    let name = Path::new(origin).file_name().unwrap_or("input".as_ref());
    let key = blake3::hash(format!("{name:?} {version}").as_bytes()).to_hex();
    let entry = Cache::for_user()?.entry_with_retry("inputs", &key[..32], |folder| {
        let path = folder.join(name);
        create(&path).map_err(|error| {
            let message = error.to_string().replace(&*path.to_string_lossy(), origin);
            io::Error::new(error.kind(), message)
        })
    })?;
    let path = entry.path().join(name);
    copies().insert(path.display().to_string(), (origin.to_owned(), entry));
    Ok(path)
}

/// Replaces the path of each copy in `text` with its origin.
#[must_use]
pub fn with_origins(text: &str) -> String {
    let replace =
        |text: String, (path, (origin, _)): (&String, &(String, Entry))| text.replace(path, origin);
    copies().iter().fold(text.to_owned(), replace)
}

/// Returns a copy of the current version of the object at `url`, or of the folder of objects below
/// it.
///
/// # Errors
/// Returns an error that names the URL. Its kind is `NotFound` if there are no such objects.
pub fn of_url(url: &str) -> io::Result<PathBuf> {
    if let Some(file) = of_object(url)? {
        return Ok(file);
    }
    let store = open(url)?;
    let objects = list_files(&*store)?;
    if objects.is_empty() {
        let message = format!("{url}: no such object or folder; check the URL");
        return Err(io::Error::new(ErrorKind::NotFound, message));
    }
    let version = version_of(url, &objects);
    get_or_create(url, &version, |folder| {
        download_all(&*store, &objects, folder)?;
        expect_unchanged(url, &version, &list_files(&*store)?)
    })
}

/// Returns a copy of the current version of the object at `url`, or `None` if there is no object.
///
/// # Errors
/// Returns an error if the store or the cache fails.
pub fn of_object(url: &str) -> io::Result<Option<PathBuf>> {
    let path = url.split_once("://").map_or(url, |(_, path)| path);
    if url.ends_with('/') || !path.contains('/') {
        return Ok(None);
    }
    let (store, name) = open_parent(url)?;
    let Some(object) = store.head(&name)? else {
        return Ok(None);
    };
    // Some servers report a folder as an empty object.
    if object.bytes == 0 && !list_files(&*open(url)?)?.is_empty() {
        return Ok(None);
    }
    let version = version_of(url, &[object]);
    let copy = get_or_create(url, &version, |path| {
        store.get(&name, &mut File::create(path)?)?;
        expect_unchanged(url, &version, store.head(&name)?.as_slice())
    });
    copy.map(Some)
}

/// Lists a folder's objects, without the empty objects that some tools create as folders.
fn list_files(store: &dyn Store) -> io::Result<Vec<Object>> {
    let mut objects = store.list()?;
    let parents: BTreeSet<PathBuf> = (objects.iter())
        .flat_map(|object| Path::new(&object.name).ancestors().skip(1))
        .map(Path::to_owned)
        .collect();
    objects.retain(|object| {
        let name = Path::new(&object.name);
        object.bytes > 0 || name.extension().is_some() && !parents.contains(name)
    });
    Ok(objects)
}

fn version_of(url: &str, objects: &[Object]) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(url.trim_end_matches('/').as_bytes());
    for object in objects {
        let fields = (&object.name, object.bytes, &object.version);
        hasher.update(format!("\n{fields:?}").as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

/// Keeps newer contents from being cached under an older version.
fn expect_unchanged(url: &str, version: &str, objects: &[Object]) -> io::Result<()> {
    if version_of(url, objects) == version {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{url} changed while it was being downloaded; wait until it is completely written"
    )))
}

fn download_all(store: &dyn Store, objects: &[Object], folder: &Path) -> io::Result<()> {
    fs::create_dir(folder)?;
    let download = |object: &Object| -> io::Result<()> {
        let name = Path::new(&object.name);
        let parent = name.parent().unwrap_or(name);
        // `create_dirs` refuses a name that leaves the folder, and `create_new` one that is `..`.
        let created =
            create_dirs(folder, parent).and_then(|()| File::create_new(folder.join(name)));
        let mut file = created.map_err(|error| {
            let message = format!("{}/{}: {error}", folder.display(), object.name);
            io::Error::new(error.kind(), message)
        })?;
        store.get(&object.name, &mut file)?;
        Ok(())
    };
    let next = AtomicUsize::new(0);
    let work = || -> io::Result<()> {
        while let Some(object) = objects.get(next.fetch_add(1, Ordering::Relaxed)) {
            // After a failure, the other threads find no more work.
            download(object).inspect_err(|_| next.store(objects.len(), Ordering::Relaxed))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let num_threads = NUM_DOWNLOAD_THREADS.min(objects.len());
        let threads: Vec<_> = (0..num_threads).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| {
            (thread.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str) -> Object {
        Object {
            name: name.to_owned(),
            bytes: 1,
            version: "1".to_owned(),
        }
    }

    #[test]
    fn object_name_cannot_leave_the_folder() {
        let root = tempfile::tempdir().expect("a folder");
        let store = open(&root.path().to_string_lossy()).expect("a store");
        let outside = root.path().join("outside");
        for (index, name) in ["../outside", "..", &outside.to_string_lossy()]
            .into_iter()
            .enumerate()
        {
            let folder = root.path().join(index.to_string());
            let error = download_all(&*store, &[object(name)], &folder).expect_err("refused");
            assert!(error.to_string().contains(name), "{error}");
        }
        assert!(!outside.exists());
    }

    #[test]
    fn change_during_a_download_is_an_error() {
        let version = version_of("s3://b/x", &[object("a")]);
        assert!(expect_unchanged("s3://b/x/", &version, &[object("a")]).is_ok());
        assert!(expect_unchanged("s3://b/x", &version, &[object("a"), object("b")]).is_err());
    }
}
