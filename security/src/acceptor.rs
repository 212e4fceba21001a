//! The server's side of a TLS handshake.
//!
//! The handshake proves only that the client holds the key of its certificate. The chain is checked
//! afterwards, so that a refused client gets a sentence instead of a TLS alert.

use std::io;
use std::sync::Arc;

use muster_cluster::access::{Actor, Digest};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
pub use tokio_rustls::server::TlsStream;
use webpki::{EndEntityCert, KeyUsage};

use crate::chain::{Chain, PROVIDER};
use crate::error::Error;
use crate::keyring::Keyring;

/// The first byte of every TLS connection. No HTTP request starts with it.
pub const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// The length of an uncompressed P-256 point, which ends a certificate's public key info.
const PUBLIC_KEY_LEN: usize = 65;

/// Accepts TLS 1.3 connections with a coordinator's certificate.
#[derive(Clone, Debug)]
pub struct Acceptor(Arc<ServerConfig>);

impl Acceptor {
    /// Creates an acceptor for gRPC, which asks clients for a certificate but does not require one.
    ///
    /// # Errors
    /// Returns an error if TLS cannot be set up.
    pub fn for_grpc(keyring: Arc<Keyring>) -> Result<Self, Error> {
        Self::new(keyring, Arc::new(ProofOfPossession), b"h2")
    }

    /// Creates an acceptor for HTTP/1.1, which does not ask clients for a certificate.
    ///
    /// # Errors
    /// Returns an error if TLS cannot be set up.
    pub fn for_https(keyring: Arc<Keyring>) -> Result<Self, Error> {
        let verifier = Arc::new(rustls::server::NoClientAuth);
        Self::new(keyring, verifier, b"http/1.1")
    }

    fn new(
        keyring: Arc<Keyring>,
        verifier: Arc<dyn ClientCertVerifier>,
        protocol: &[u8],
    ) -> Result<Self, Error> {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(keyring);
        config.alpn_protocols = vec![protocol.to_vec()];
        // Every connection presents its certificate, so that none is admitted by an old session.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self(Arc::new(config)))
    }

    /// Performs the handshake. The caller must set a deadline.
    ///
    /// # Errors
    /// Returns an error if the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::clone(&self.0));
        acceptor.accept(stream).await
    }
}

/// A client's certificate, whose chain leads to `root`. The caller decides whether to trust that
/// root, and whether the key is registered.
#[derive(Clone, Debug)]
pub struct PeerCertificate {
    /// The identity that the certificate names.
    pub actor: Actor,
    /// The public key, as an uncompressed point.
    pub public_key: Vec<u8>,
    /// The hash of the public key.
    pub key: Digest,
    /// The hash of the root certificate.
    pub root: Digest,
    /// Whether the certificate was outside its validity period at the handshake.
    pub is_expired: bool,
}

impl PeerCertificate {
    /// Returns the certificate that the client of a connection presented, if any.
    ///
    /// # Errors
    /// Returns an error if its chain is invalid.
    pub fn of<S>(stream: &TlsStream<S>) -> Result<Option<Self>, Error> {
        let Some(certificates) = stream.get_ref().1.peer_certificates() else {
            return Ok(None);
        };
        let chain = Chain::new(certificates.iter().map(|der| der.to_vec()))?;
        Self::verify(&chain, UnixTime::now()).map(Some)
    }

    pub(crate) fn verify(chain: &Chain, now: UnixTime) -> Result<Self, Error> {
        let invalid = |error| Error::Invalid(format!("the certificate is invalid: {error}"));
        let verify = |time| chain.verify(KeyUsage::client_auth(), time);
        let is_expired = match verify(now) {
            Ok(()) => false,
            Err(
                webpki::Error::CertExpired {
                    not_after: time, ..
                }
                | webpki::Error::CertNotValidYet {
                    not_before: time, ..
                },
            ) => verify(time).map(|()| true).map_err(invalid)?,
            Err(error) => return Err(invalid(error)),
        };
        let leaf = EndEntityCert::try_from(&chain.certificates()[0]).map_err(invalid)?;
        let info = leaf.subject_public_key_info();
        let (actor, key) = chain.subject()?;
        Ok(Self {
            actor,
            public_key: info[info.len().saturating_sub(PUBLIC_KEY_LEN)..].to_vec(),
            key,
            root: chain.root(),
            is_expired,
        })
    }
}

impl ResolvesServerCert for Keyring {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let identity = self.identity(hello.server_name());
        let identity = identity.inspect_err(|error| tracing::warn!("{error}"));
        identity.ok().map(|(_, certified)| certified)
    }
}

/// Accepts any certificate whose key signed the handshake.
#[derive(Debug)]
struct ProofOfPossession;

impl ClientCertVerifier for ProofOfPossession {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if !self.supported_verify_schemes().contains(&signature.scheme) {
            return Err(rustls::PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
        }
        let algorithms = &PROVIDER.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
