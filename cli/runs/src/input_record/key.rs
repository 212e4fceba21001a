//! The key with which records digest files and variables, which may hold secrets. Each state
//! directory has one, outside the folders of its jobs.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use muster_program::input_record::KEY_BYTES;
use ring::hmac;

/// A key for HMAC-SHA256, which Python can compute too.
#[derive(Clone, Debug)]
pub(super) struct Key(hmac::Key);

impl Key {
    pub(super) fn read(file: &Path) -> io::Result<Self> {
        let bytes = fs::read(file)?;
        if bytes.len() != KEY_BYTES {
            let message = format!("{} is damaged; delete it", file.display());
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }

    /// Reads the key, and creates it first if necessary. Several commands may do so at once.
    pub(super) fn read_or_create(file: &Path) -> io::Result<Self> {
        if let Some(folder) = file.parent().filter(|_| !file.exists()) {
            muster_storage::durable::create_folder(folder, 0o700)?;
            let bytes: [u8; KEY_BYTES] = muster_security::random().map_err(io::Error::other)?;
            let mut partial = tempfile::NamedTempFile::new_in(folder)?;
            partial.write_all(&bytes)?;
            partial.as_file().sync_all()?;
            match partial.persist_noclobber(file) {
                Err(failure) if !file.exists() => return Err(failure.error),
                _ => {}
            }
        }
        Self::read(file)
    }

    pub(super) fn digest(&self, bytes: &[u8]) -> String {
        hex::encode(hmac::sign(&self.0, bytes))
    }

    /// Returns a value that tells this key from others.
    pub(super) fn id(&self) -> String {
        self.digest(b"the id of this key")
    }
}
