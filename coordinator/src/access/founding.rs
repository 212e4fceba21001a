//! The founding token. A new group has no leader that could issue tokens, so the member that
//! creates the CA admits the other members with a token from its own disk.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use muster_cluster::access::Digest;
use muster_security::{Error, JoinToken, Keyring, files};

/// The time after the founder's start for which the token is valid.
const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// The token's file, which exists until every member has joined.
#[derive(Clone, Debug)]
pub(crate) struct FoundingToken {
    pub(super) path: PathBuf,
    /// The key that has claimed each member id. The replicated state takes over once it exists.
    claims: Arc<Mutex<BTreeMap<String, Digest>>>,
}

impl FoundingToken {
    pub(crate) fn in_data(data: &Path) -> Self {
        Self {
            path: Keyring::folder_in(data).join("founding-token"),
            claims: Arc::default(),
        }
    }

    pub(super) fn create(&self, keyring: &Keyring) -> Result<(), Error> {
        self.set(&JoinToken::generate(keyring.signing_root()?)?)
    }

    pub(super) fn set(&self, token: &JoinToken) -> Result<(), Error> {
        files::write_private(&self.path, &format!("{}\n", token.expose()))
    }

    pub(super) fn is_expired(&self) -> bool {
        let modified = fs::metadata(&self.path).and_then(|file| file.modified());
        modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > LIFETIME))
    }

    pub(super) fn is(&self, token: &JoinToken) -> bool {
        let stored = fs::read_to_string(&self.path).unwrap_or_default();
        let stored = stored.parse::<JoinToken>();
        stored.is_ok_and(|stored| stored.digest() == token.digest())
    }

    /// Reserves a member id for `key`. Returns false if another key has it.
    pub(super) fn claim(&self, member: &str, key: Digest) -> bool {
        let mut claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        *claims.entry(member.to_owned()).or_insert(key) == key
    }
}
