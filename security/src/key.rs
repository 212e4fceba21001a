//! Private keys, hashes and random bytes, and the PEM files that store a key with its certificates.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use muster_cluster::access::Digest;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::CertifiedKey;

use crate::chain::Chain;
use crate::error::Error;
use crate::files;

/// Returns the SHA-256 hash of `bytes`.
#[must_use]
pub fn digest(bytes: &[u8]) -> Digest {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

/// Returns bytes from the operating system's random source.
///
/// # Errors
/// Returns an error if that source is unavailable.
pub fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Error::Invalid("cannot read random numbers".to_owned()))?;
    Ok(bytes)
}

/// An ECDSA P-256 private key. Browsers accept this kind of key, unlike Ed25519.
#[derive(Clone)]
pub struct Key(pub(crate) Arc<KeyPair>, Digest);

impl Key {
    /// Generates a key.
    ///
    /// # Errors
    /// Returns an error if the random source is unavailable.
    pub fn generate() -> Result<Self, Error> {
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(Self::from_pair(pair))
    }

    fn from_pair(pair: KeyPair) -> Self {
        let id = digest(&pair.subject_public_key_info());
        Self(Arc::new(pair), id)
    }

    /// Returns the public key, as an uncompressed point.
    #[must_use]
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    /// Returns the hash under which the cluster registers this key.
    #[must_use]
    pub fn id(&self) -> Digest {
        self.1
    }

    /// Returns the hash under which the cluster registers a public key.
    ///
    /// # Errors
    /// Returns an error if the bytes do not have the form of a P-256 public key.
    pub fn id_of(public_key: &[u8]) -> Result<Digest, Error> {
        let public_key = PublicKey::new(public_key)?;
        Ok(digest(&public_key.subject_public_key_info()))
    }

    /// Combines the key with its certificates for a TLS handshake.
    pub(crate) fn certified(&self, chain: &Chain) -> Result<Arc<CertifiedKey>, Error> {
        let der = PrivatePkcs8KeyDer::from(self.0.serialized_der());
        let key = rustls::crypto::ring::sign::any_ecdsa_type(&der.into())?;
        let certified = CertifiedKey::new(chain.certificates().to_vec(), key);
        certified.keys_match()?;
        Ok(Arc::new(certified))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", hex::encode(self.id()))
    }
}

/// Another machine's public key.
pub(crate) struct PublicKey<'a>(&'a [u8]);

impl<'a> PublicKey<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Result<Self, Error> {
        if bytes.len() != 65 || bytes[0] != 4 {
            let reason = "the public key is not an uncompressed P-256 point";
            return Err(Error::Invalid(reason.to_owned()));
        }
        Ok(Self(bytes))
    }
}

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The contents of a key file: lines of the form `name: value`, then a private key and its
/// certificates in PEM. Other tools ignore the leading lines.
pub(crate) struct KeyFile {
    pub(crate) fields: BTreeMap<String, String>,
    pub(crate) key: Key,
    pub(crate) certificates: Vec<Vec<u8>>,
}

impl KeyFile {
    /// Reads a file and converts it with `convert`. Returns `None` if it does not exist.
    pub(crate) fn read<T>(
        path: &Path,
        convert: impl FnOnce(Self) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let Some(text) = files::read_private(path)? else {
            return Ok(None);
        };
        let converted = Self::parse(&text).and_then(convert);
        converted.map(Some).map_err(|error| Error::BadFile {
            path: path.to_owned(),
            reason: format!("the file is damaged ({error}); remove it and join with a new token"),
        })
    }

    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let header = text.lines().take_while(|line| !line.starts_with("-----"));
        let fields = header.filter_map(|line| line.split_once(':'));
        let fields = fields.map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
        let blocks = pem::parse_many(text).map_err(|error| Error::Invalid(error.to_string()))?;
        let mut blocks = blocks.into_iter().map(pem::Pem::into_contents);
        let key = blocks.next();
        let key = key.ok_or_else(|| Error::Invalid("it has no key".to_owned()))?;
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&key.into(), &PKCS_ECDSA_P256_SHA256)?;
        Ok(Self {
            fields: fields.collect(),
            key: Key::from_pair(key),
            certificates: blocks.collect(),
        })
    }

    /// Returns the value of a field.
    pub(crate) fn field<T: std::str::FromStr>(&self, name: &str) -> Result<T, Error> {
        let value = self.fields.get(name).and_then(|value| value.parse().ok());
        value.ok_or_else(|| Error::Invalid(format!("its `{name}` line is missing or invalid")))
    }

    pub(crate) fn write(
        path: &Path,
        fields: &[(&str, String)],
        key: &Key,
        certificates: &[Vec<u8>],
    ) -> Result<(), Error> {
        let fields = fields.iter();
        let mut text: String = fields
            .map(|(name, value)| format!("{name}: {value}\n"))
            .collect();
        text += &to_pem("PRIVATE KEY", key.0.serialized_der());
        for certificate in certificates {
            text += &to_pem("CERTIFICATE", certificate);
        }
        files::write_private(path, &text)
    }
}

pub(crate) fn to_pem(tag: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(tag, der), config)
}
