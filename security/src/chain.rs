//! Certificate chains and their verification. A chain includes its root, so a peer needs only the
//! root's hash to verify it.

use std::sync::{Arc, LazyLock};

use muster_cluster::access::{Actor, Digest, check_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::error::Error;
use crate::key::digest;

/// The maximum number of certificates in a chain, which is the most that webpki verifies.
pub(crate) const MAX_CHAIN_LEN: usize = 8;

/// The start of the URI that names a certificate's subject: `muster://ROLE/NAME`.
pub(crate) const URI_PREFIX: &str = "muster://";

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but builds quickly"
)]
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(ring::default_provider()));

/// One or more certificates, from the subject to the root.
#[derive(Clone, Debug)]
pub(crate) struct Chain(Vec<CertificateDer<'static>>);

impl Chain {
    pub(crate) fn new(certificates: impl IntoIterator<Item = Vec<u8>>) -> Result<Self, Error> {
        let chain: Vec<_> = certificates.into_iter().map(Into::into).collect();
        if !(1..=MAX_CHAIN_LEN).contains(&chain.len()) {
            return Err(Error::Invalid(format!(
                "a certificate chain has {} certificates; expected 1 to {MAX_CHAIN_LEN}",
                chain.len()
            )));
        }
        Ok(Self(chain))
    }

    pub(crate) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.0
    }

    pub(crate) fn to_bytes(&self) -> Vec<Vec<u8>> {
        self.0.iter().map(|der| der.to_vec()).collect()
    }

    pub(crate) fn root_certificate(&self) -> &CertificateDer<'static> {
        &self.0[self.0.len() - 1]
    }

    /// Returns the hash of the root certificate.
    pub(crate) fn root(&self) -> Digest {
        digest(self.root_certificate())
    }

    /// Returns the identity in the first certificate and the hash of its key, without verifying it.
    pub(crate) fn subject(&self) -> Result<(Actor, Digest), Error> {
        let parse = || {
            let leaf = EndEntityCert::try_from(&self.0[0]).ok()?;
            let path = leaf
                .valid_uri_names()
                .find_map(|uri| uri.strip_prefix(URI_PREFIX))?;
            let (role, name) = path.split_once('/')?;
            check_name(name).ok()?;
            let actor = Actor::new(role.parse().ok()?, name);
            Some((actor, digest(&leaf.subject_public_key_info())))
        };
        parse().ok_or_else(|| Error::Invalid("the certificate names no Muster role".to_owned()))
    }

    /// Verifies that the first certificate leads to the chain's own root. The caller decides
    /// whether to trust that root.
    pub(crate) fn verify(&self, usage: KeyUsage, time: UnixTime) -> Result<(), webpki::Error> {
        let [leaf, intermediates @ .., root] = &self.0[..] else {
            return Err(webpki::Error::UnknownIssuer);
        };
        let anchors = [webpki::anchor_from_trusted_cert(root)?];
        let algorithms = &[webpki::ring::ECDSA_P256_SHA256];
        let leaf = EndEntityCert::try_from(leaf)?;
        leaf.verify_for_usage(algorithms, &anchors, intermediates, time, usage, None, None)?;
        Ok(())
    }
}

/// Returns the TLS server name with which a client asks for a certificate under `root`. This lets a
/// client that missed a rotation still verify the server, and then renew its certificate.
pub(crate) fn server_name(root: &Digest) -> String {
    format!("ca-{}.muster.invalid", hex::encode(&root[..16]))
}
