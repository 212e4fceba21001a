//! The keys of a coordinator, in the `security` folder of its data directory:
//!
//! ```text
//! member.pem           the key that identifies this member
//! authority-ROOT.pem   this member's CA under each root
//! active-root          the hash of the root that the cluster uses
//! secrets.key          the key that encrypts the secrets of jobs; the same on all members
//! ```
//!
//! A coordinator issues its own certificates, so it can start after any downtime.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use muster_cluster::access::{Actor, Digest, short_id};
use muster_proto::v1;
use rustls::sign::CertifiedKey;

use crate::authority::Authority;
use crate::chain::{Chain, server_name};
use crate::error::Error;
use crate::files;
use crate::key::{Key, KeyFile, random};
use crate::sealing::SealingKey;
use crate::token::JoinToken;

/// The default lifetime of certificates.
pub const DEFAULT_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// The number of most recent roots that are passed on to other coordinators.
const MAX_SHARED_ROOTS: usize = 8;

const MEMBER_FILE: &str = "member.pem";
const ACTIVE_ROOT_FILE: &str = "active-root";
const SECRETS_FILE: &str = "secrets.key";

/// A coordinator's keys and CAs.
pub struct Keyring {
    folder: PathBuf,
    member: u64,
    key: Key,
    lifetime: Duration,
    hosts: Vec<String>,
    preshared: Vec<JoinToken>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Ordered by their numbers.
    authorities: Vec<Authority>,
    /// The cluster's active root, as far as this member knows.
    active_root: Option<Digest>,
    secrets_key: Option<[u8; 32]>,
    /// This member's certificate under each root, and the time at which it was issued.
    certificates: BTreeMap<Digest, (SystemTime, Arc<CertifiedKey>)>,
}

impl Inner {
    /// Returns the CA under the active root, or else the newest one.
    fn active(&self) -> Result<&Authority, Error> {
        let mut authorities = self.authorities.iter();
        let active = authorities.find(|authority| Some(authority.root()) == self.active_root);
        let active = active.or(self.authorities.last());
        active.ok_or_else(|| Error::Invalid("this coordinator has no CA yet".to_owned()))
    }
}

impl Keyring {
    /// Returns the folder of the keys in a coordinator's data directory.
    #[must_use]
    pub fn folder_in(data: &Path) -> PathBuf {
        data.join("security")
    }

    /// Reads the keys in a data directory. Returns `None` if it has no member key.
    ///
    /// # Errors
    /// Returns an error if a file is damaged, or if other users have access to it.
    pub fn open(data: &Path) -> Result<Option<Self>, Error> {
        let folder = Self::folder_in(data);
        let member = |file: KeyFile| Ok((file.field("member")?, file.key));
        let Some((member, key)) = KeyFile::read(&folder.join(MEMBER_FILE), member)? else {
            return Ok(None);
        };
        let mut inner = Inner::default();
        for file in folder.read_dir().map_err(Error::io(&folder))? {
            let file = file.map_err(Error::io(&folder))?;
            if file.file_name().to_string_lossy().starts_with("authority-") {
                inner
                    .authorities
                    .extend(KeyFile::read(&file.path(), |file| {
                        Ok(Authority {
                            number: file.field("number")?,
                            key: file.key,
                            chain: Chain::new(file.certificates)?,
                        })
                    })?);
            }
        }
        inner.authorities.sort_by_key(|authority| authority.number);
        // If the file is damaged, the replicated state provides the root again.
        let active_root = files::read_private(&folder.join(ACTIVE_ROOT_FILE))?;
        inner.active_root = active_root.and_then(|text| hex::decode(text).ok()?.try_into().ok());
        let path = folder.join(SECRETS_FILE);
        if let Some(text) = files::read_private(&path)? {
            let key = hex::decode(text.trim()).ok();
            let reason = "the file is damaged; copy it from another coordinator".to_owned();
            let key = key.and_then(|key| key.try_into().ok());
            inner.secrets_key = Some(key.ok_or(Error::BadFile { path, reason })?);
        }
        Ok(Some(Self {
            folder,
            member,
            key,
            lifetime: DEFAULT_CERTIFICATE_LIFETIME,
            hosts: Vec::new(),
            preshared: Vec::new(),
            inner: Mutex::new(inner),
        }))
    }

    /// Like [`Self::open`], but creates the key of `member` if there is none. The keyring is not
    /// complete until [`Self::found_cluster`] or [`Self::install`] is called.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be read or written.
    pub fn open_or_create(data: &Path, member: u64) -> Result<Self, Error> {
        if let Some(keyring) = Self::open(data)? {
            return Ok(keyring);
        }
        let path = Self::folder_in(data).join(MEMBER_FILE);
        let fields = [("member", member.to_string())];
        KeyFile::write(&path, &fields, &Key::generate()?, &[])?;
        Self::open(data)?.ok_or_else(|| Error::io(&path)(std::io::ErrorKind::NotFound.into()))
    }

    /// Sets the lifetime of new certificates, and the host names and addresses that this member's
    /// own certificate lists for standard TLS clients.
    #[must_use]
    pub fn with_certificates(self, lifetime: Duration, hosts: Vec<String>) -> Self {
        let hosts = hosts.into_iter().filter(|host| host.is_ascii()).collect();
        Self {
            lifetime,
            hosts,
            ..self
        }
    }

    /// Makes this member's own certificate prove that its cluster knows these pre-shared tokens.
    #[must_use]
    pub fn with_preshared(self, preshared: Vec<JoinToken>) -> Self {
        Self { preshared, ..self }
    }

    /// Creates the first root and the key for secrets.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be written.
    pub fn found_cluster(&self) -> Result<(), Error> {
        self.store_secrets_key(random()?)?;
        self.add_root().map(drop)
    }

    /// Whether this member has a CA and the key for secrets.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let inner = self.inner();
        !inner.authorities.is_empty() && inner.secrets_key.is_some()
    }

    /// Returns the member id that the keys were created for.
    #[must_use]
    pub fn member(&self) -> u64 {
        self.member
    }

    /// Returns the key that identifies this member.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the lifetime of new certificates.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Returns the key that encrypts the secrets of jobs.
    #[must_use]
    pub fn sealing_key(&self) -> Option<SealingKey> {
        self.inner().secrets_key.as_ref().map(SealingKey::new)
    }

    /// Returns the roots under which this member can sign, oldest first.
    #[must_use]
    pub fn roots(&self) -> Vec<Digest> {
        let inner = self.inner();
        inner.authorities.iter().map(Authority::root).collect()
    }

    /// Returns the root under which this member signs: the active root, or else its newest one.
    ///
    /// # Errors
    /// Returns an error if the keyring has no CA.
    pub fn signing_root(&self) -> Result<Digest, Error> {
        Ok(self.inner().active()?.root())
    }

    /// Records the active root of the replicated state. It is stored for processes that have the
    /// keys but not that state.
    pub fn set_active_root(&self, root: Digest) {
        let has_changed = self.inner().active_root.replace(root) != Some(root);
        if has_changed
            && let Err(error) =
                files::write_private(&self.folder.join(ACTIVE_ROOT_FILE), &hex::encode(root))
        {
            tracing::warn!("cannot record the active CA: {error}");
        }
    }

    /// Whether `root` is the signing root, or a newer one that this member holds.
    #[must_use]
    pub fn is_current(&self, root: &Digest) -> bool {
        let inner = self.inner();
        inner.active().is_ok_and(|active| {
            let mut authorities = inner.authorities.iter();
            authorities.any(|other| other.number >= active.number && other.root() == *root)
        })
    }

    /// Creates and stores a new root, and returns its hash.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be written.
    pub fn add_root(&self) -> Result<Digest, Error> {
        let newest = self.inner().authorities.last().map(|last| last.number);
        let authority = Authority::new_root(newest.unwrap_or(0).saturating_add(1))?;
        let root = authority.root();
        self.store_authority(authority)?;
        Ok(root)
    }

    /// Issues a certificate under the signing root, and returns its chain.
    ///
    /// # Errors
    /// Returns an error if the public key is invalid.
    pub fn issue(&self, public_key: &[u8], actor: &Actor) -> Result<Vec<Vec<u8>>, Error> {
        let authority = self.inner().active()?.clone();
        let expiry = (SystemTime::now(), self.lifetime);
        Ok(authority.issue(public_key, actor, &[], expiry)?.to_bytes())
    }

    /// Returns a request for everything that this member lacks, and the new key that the request
    /// asks to certify. Pass the key and the reply to [`Self::install`].
    ///
    /// # Errors
    /// Returns an error if the random source is unavailable.
    pub fn request(&self) -> Result<(v1::SyncAuthorityRequest, Key), Error> {
        let key = Key::generate()?;
        let request = v1::SyncAuthorityRequest {
            roots: self.roots().into_iter().map(Vec::from).collect(),
            public_key: key.public().to_vec(),
            needs_secrets_key: self.inner().secrets_key.is_none(),
        };
        Ok((request, key))
    }

    /// Answers the request of another member, which the caller has authenticated. The reply
    /// includes retired roots, so that the member can serve machines that missed a rotation.
    ///
    /// Only the roots in `applied` are passed on, unless it is empty, as in a new group. A member
    /// that has not applied a rotation may also not know of the removal that prompted it.
    ///
    /// # Errors
    /// Returns an error if the member cannot get a CA under the signing root.
    pub fn grant(
        &self,
        request: &v1::SyncAuthorityRequest,
        applied: &[Digest],
    ) -> Result<v1::SyncAuthorityReply, Error> {
        let (held, secrets_key) = {
            let inner = self.inner();
            (inner.authorities.clone(), inner.secrets_key)
        };
        let signing_root = self.signing_root()?;
        let mut reply = v1::SyncAuthorityReply::default();
        for (age, authority) in held.iter().rev().enumerate() {
            let root = authority.root();
            let is_held = request.roots.iter().any(|held| *held == root);
            let is_applied = applied.is_empty() || applied.contains(&root);
            if is_held || !is_applied || (age >= MAX_SHARED_ROOTS && root != signing_root) {
                continue;
            }
            match authority.delegate(&request.public_key) {
                Ok(chain) => reply.authorities.push(v1::AuthorityChain {
                    number: authority.number,
                    chain: chain.to_bytes(),
                }),
                Err(error) if root == signing_root => return Err(error),
                Err(_) => {}
            }
        }
        if request.needs_secrets_key {
            reply.secrets_key = secrets_key.map(Vec::from).unwrap_or_default();
        }
        Ok(reply)
    }

    /// Stores the reply to a [`Self::request`]. Returns whether it had a new CA.
    ///
    /// # Errors
    /// Returns an error if the reply is invalid or the folder cannot be written.
    pub fn install(&self, key: &Key, reply: v1::SyncAuthorityReply) -> Result<bool, Error> {
        let needs_secrets_key = self.inner().secrets_key.is_none();
        if needs_secrets_key && let Ok(secrets_key) = reply.secrets_key.try_into() {
            self.store_secrets_key(secrets_key)?;
        }
        let has_new_authority = !reply.authorities.is_empty();
        for v1::AuthorityChain { number, chain } in reply.authorities {
            let key = key.clone();
            let chain = Chain::new(chain)?;
            self.store_authority(Authority { number, key, chain })?;
        }
        Ok(has_new_authority)
    }

    /// Returns this member's certificate and its root. The root is the one that `requested` names
    /// if this member has it, and otherwise the signing root.
    pub(crate) fn identity(
        &self,
        requested: Option<&str>,
    ) -> Result<(Digest, Arc<CertifiedKey>), Error> {
        let mut inner = self.inner();
        let is_requested =
            |authority: &&Authority| requested == Some(&*server_name(&authority.root()));
        let authority = match inner.authorities.iter().find(is_requested) {
            Some(authority) => authority,
            None => inner.active()?,
        };
        let root = authority.root();
        let now = SystemTime::now();
        if let Some((issued, certified)) = inner.certificates.get(&root)
            && now
                .duration_since(*issued)
                .is_ok_and(|age| age < self.lifetime / 3)
        {
            return Ok((root, Arc::clone(certified)));
        }
        let actor = Actor::coordinator(self.member);
        let proofs = self.preshared.iter().map(|token| token.proof(&root));
        let hosts: Vec<String> = self.hosts.iter().cloned().chain(proofs).collect();
        let chain = authority.issue(self.key.public(), &actor, &hosts, (now, self.lifetime))?;
        let certified = self.key.certified(&chain)?;
        inner
            .certificates
            .insert(root, (now, Arc::clone(&certified)));
        Ok((root, certified))
    }

    fn store_authority(&self, authority: Authority) -> Result<(), Error> {
        let root = authority.root();
        let path = self
            .folder
            .join(format!("authority-{}.pem", short_id(&root)));
        let fields = [("number", authority.number.to_string())];
        KeyFile::write(&path, &fields, &authority.key, &authority.chain.to_bytes())?;
        let authorities = &mut self.inner().authorities;
        authorities.retain(|other| other.root() != root);
        authorities.push(authority);
        authorities.sort_by_key(|authority| authority.number);
        Ok(())
    }

    fn store_secrets_key(&self, key: [u8; 32]) -> Result<(), Error> {
        files::write_private(&self.folder.join(SECRETS_FILE), &hex::encode(key))?;
        self.inner().secrets_key = Some(key);
        Ok(())
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Keyring({})", self.folder.display())
    }
}
