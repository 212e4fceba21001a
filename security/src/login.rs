//! The key and certificate of a user or a worker. The key stays the same for the life of a login;
//! only the certificate is renewed, so concurrent renewals cannot invalidate each other.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use muster_cluster::access::{Actor, Digest};
use muster_proto::{address, v1};
use rustls::sign::CertifiedKey;

use crate::chain::Chain;
use crate::error::Error;
use crate::key::{Key, KeyFile, to_pem};

/// The maximum number of coordinator addresses that a login stores.
const MAX_ADDRESSES: usize = 32;

/// A registered key with its current certificate.
#[derive(Debug)]
pub struct Login {
    key: Key,
    actor: Actor,
    token_id: String,
    /// The time of the join, in milliseconds since the epoch.
    pub(crate) created_ms: u128,
    /// The file that renewals update, if the login is stored.
    path: Option<PathBuf>,
    current: Mutex<Current>,
}

/// The parts of a login that a renewal replaces.
#[derive(Debug)]
struct Current {
    chain: Chain,
    certified: Arc<CertifiedKey>,
    coordinators: Vec<String>,
}

impl Login {
    pub(crate) fn new(
        key: Key,
        token_id: String,
        chain: Vec<Vec<u8>>,
        coordinators: Vec<String>,
    ) -> Result<Self, Error> {
        let chain = Chain::new(chain)?;
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Ok(Self {
            actor: chain.subject()?.0,
            token_id,
            created_ms: since_epoch.unwrap_or_default().as_millis(),
            path: None,
            current: Mutex::new(Current {
                certified: key.certified(&chain)?,
                chain,
                coordinators: valid_addresses(coordinators),
            }),
            key,
        })
    }

    /// Reads a login. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Returns an error if the file is damaged, or if other users have access to it.
    pub fn load(path: &Path) -> Result<Option<Self>, Error> {
        KeyFile::read(path, |file| {
            let coordinators: String = file.field("coordinators")?;
            let coordinators = coordinators.split(',').map(str::to_owned).collect();
            let token_id = file.field("token")?;
            let created_ms = file.field("created")?;
            Ok(Self {
                created_ms,
                path: Some(path.to_owned()),
                ..Self::new(file.key, token_id, file.certificates, coordinators)?
            })
        })
    }

    /// Writes the login to a file with mode 0600. Renewals then update that file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn save_as(mut self, path: &Path) -> Result<Self, Error> {
        self.write(path)?;
        self.path = Some(path.to_owned());
        Ok(self)
    }

    /// Returns the identity in the certificate.
    #[must_use]
    pub fn actor(&self) -> &Actor {
        &self.actor
    }

    /// Returns the login's key.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the id of the token that created the login.
    #[must_use]
    pub fn token_id(&self) -> &str {
        &self.token_id
    }

    /// Returns the file that stores the login, if any.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns the known addresses of the coordinators. There is at least one.
    #[must_use]
    pub fn coordinators(&self) -> Vec<String> {
        self.current().coordinators.clone()
    }

    /// Returns the hash of the only root that this login trusts.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.current().chain.root()
    }

    /// Returns the root certificate in PEM, for browsers and Prometheus.
    #[must_use]
    pub fn root_pem(&self) -> String {
        to_pem("CERTIFICATE", self.current().chain.root_certificate())
    }

    pub(crate) fn identity(&self) -> (Digest, Arc<CertifiedKey>) {
        let current = self.current();
        (current.chain.root(), Arc::clone(&current.certified))
    }

    /// Installs a certificate that a verified coordinator has issued. Its root may be a new one.
    pub(crate) fn update(&self, reply: v1::CertificateReply) -> Result<(), Error> {
        let chain = Chain::new(reply.chain)?;
        let certified = self.key.certified(&chain)?;
        {
            let mut current = self.current();
            // The first address is the one that the user gave, which members may not know.
            let first = current.coordinators.first().cloned();
            let coordinators = valid_addresses(first.into_iter().chain(reply.coordinators));
            *current = Current {
                chain,
                certified,
                coordinators,
            };
        }
        // A failure costs only another renewal in the next process.
        if let Err(error) = self.update_file() {
            tracing::warn!("cannot store the renewed certificate: {error}");
        }
        Ok(())
    }

    /// Rewrites the file, unless a logout or another login has replaced it in the meantime.
    fn update_file(&self) -> Result<(), Error> {
        let Some(path) = &self.path else {
            return Ok(());
        };
        let stored = KeyFile::read(path, |file| Ok(file.key.id()))?;
        if stored == Some(self.key.id()) {
            self.write(path)?;
        }
        Ok(())
    }

    fn write(&self, path: &Path) -> Result<(), Error> {
        let fields = [
            ("coordinators", self.coordinators().join(",")),
            ("token", self.token_id.clone()),
            ("created", self.created_ms.to_string()),
        ];
        let chain = self.current().chain.to_bytes();
        KeyFile::write(path, &fields, &self.key, &chain)
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes invalid and repeated addresses.
fn valid_addresses(addresses: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut valid = Vec::new();
    for candidate in addresses.into_iter().take(MAX_ADDRESSES) {
        if address::endpoint(&candidate).is_ok() && !valid.contains(&candidate) {
            valid.push(candidate);
        }
    }
    valid
}
