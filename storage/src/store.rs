//! The interface that local folders and buckets share.

use std::fmt::Debug;
use std::fs::File;
use std::io;

use crate::error::{Error, invalid};

/// A set of named objects: a local folder, or a prefix in a bucket. A name is a relative path with
/// `/` as its separator.
///
/// All methods block, and may be called from any thread, also inside a Tokio runtime.
pub trait Store: Debug + Send + Sync {
    /// Durably stores the concatenation of `parts`. Readers see the old object or the whole new one.
    ///
    /// # Errors
    /// Returns an error if the object may not be durable.
    fn put(&self, name: &str, parts: &[&[u8]]) -> Result<(), Error>;

    /// Replaces the content of `into` with an object, rewinds it, and returns the size.
    ///
    /// # Errors
    /// Returns an error if the object is missing or unreadable, or if `into` cannot be written.
    fn get(&self, name: &str, into: &mut File) -> Result<u64, Error>;

    /// Fills `into`, which must not be empty, with the bytes of an object from `offset` on.
    ///
    /// # Errors
    /// Returns an error if the object is missing, unreadable or too short.
    fn read_range(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<(), Error>;

    /// Reads a small object into memory.
    ///
    /// # Errors
    /// Returns an error if the object is missing or unreadable.
    fn read(&self, name: &str) -> Result<Vec<u8>, Error>;

    /// Returns the size and version of an object, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns an error if the store does not answer.
    fn head(&self, name: &str) -> Result<Option<Object>, Error>;

    /// Returns all objects at any depth, sorted by name. A missing folder is empty.
    ///
    /// # Errors
    /// Returns an error if the listing may be incomplete, or if the bucket does not exist.
    fn list(&self) -> Result<Vec<Object>, Error>;

    /// Returns the objects and folders at the top level.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::list`].
    fn children(&self) -> Result<Children, Error>;

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// Returns an error if the object may still exist.
    fn delete(&self, name: &str) -> Result<(), Error>;

    /// Discards the remains of interrupted writes to the top-level names that `is_abandoned`
    /// accepts: temporary files or multipart uploads. Returns the names of those remains.
    ///
    /// # Errors
    /// Returns an error if they cannot be listed or removed.
    fn remove_unfinished(
        &self,
        is_abandoned: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Vec<String>, Error>;

    /// Checks that objects can be written, and leaves nothing behind.
    ///
    /// # Errors
    /// Returns the reason why they cannot.
    fn check_writable(&self) -> Result<(), Error>;
}

/// An object in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The name, relative to the store.
    pub name: String,
    /// The size.
    pub bytes: u64,
    /// A value that changes whenever the content does.
    pub version: String,
}

/// The top level of a store. Both lists are sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Children {
    pub objects: Vec<Object>,
    /// The names of the folders.
    pub folders: Vec<String>,
}

impl Children {
    pub(crate) fn sorted(mut self) -> Self {
        self.objects.sort_by(|a, b| a.name.cmp(&b.name));
        self.folders.sort();
        self
    }
}

/// Checks that a name stays inside its store.
pub(crate) fn check_name(name: &str) -> io::Result<()> {
    if name.split('/').any(|part| matches!(part, "" | "." | "..")) {
        Err(invalid(
            "expected a relative name without empty, \".\" or \"..\" parts",
        ))
    } else {
        Ok(())
    }
}
