//! Opens the store at a path or URL.

use std::sync::Arc;

use crate::bucket::Bucket;
use crate::error::{Error, invalid};
use crate::folder::Folder;
use crate::location::Location;
use crate::store::Store;
use crate::variables::Variables;

/// Opens a folder, or a prefix in a bucket. Neither needs to exist, and no request is sent.
///
/// # Errors
/// Returns an error if the URL or the store's settings are invalid.
pub fn open(location: &str) -> Result<Arc<dyn Store>, Error> {
    open_location(Location::parse(location)?, None)
}

/// Like [`open`], but takes credentials and settings from `variables` instead of the environment.
///
/// # Errors
/// Returns the same errors as [`open`].
pub fn open_with(
    location: &str,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<Arc<dyn Store>, Error> {
    open_location(Location::parse(location)?, Some(&Variables::new(variables)))
}

/// Opens the store that holds one file, and returns it with the file's name.
///
/// # Errors
/// Returns the errors of [`open`], or an error if the location has no file name.
pub fn open_parent(location: &str) -> Result<(Arc<dyn Store>, String), Error> {
    let split = Location::parse(location)?.split_name();
    let (parent, name) = split.ok_or_else(|| Error {
        action: "use",
        location: location.to_owned(),
        cause: invalid("expected the name of a file at its end"),
    })?;
    Ok((open_location(parent, None)?, name))
}

/// Checks the syntax of a location without opening it.
///
/// # Errors
/// Returns an error for a URL with an unknown scheme, a password, a query or no bucket.
pub fn check_location(location: &str) -> Result<(), Error> {
    Location::parse(location).map(drop)
}

fn open_location(
    location: Location,
    variables: Option<&Variables>,
) -> Result<Arc<dyn Store>, Error> {
    Ok(match location {
        Location::Folder(path) => Arc::new(Folder::new(&path)),
        Location::Bucket(url) => Arc::new(Bucket::open(url, variables)?),
    })
}
