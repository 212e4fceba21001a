//! The client's side of a TLS handshake. A server is identified by its root and its role, not by
//! its host name, so a coordinator can change its address.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::access::{Digest, Role};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, OtherError, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::Status;
use webpki::{EndEntityCert, KeyUsage};

use crate::chain::{Chain, PROVIDER, server_name};
use crate::error::Mismatch;
use crate::token::JoinToken;

pub(crate) type BoxError = Box<dyn StdError + Send + Sync>;

/// The time that [`probe`] waits for a response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a TLS server responds at `address`, regardless of its cluster.
pub async fn speaks_tls(address: &str) -> bool {
    probe(address, Some([0; 32])).await == Some(Mismatch::ForeignCluster)
}

/// Returns the reason why a client that pins `root` would not trust the server at `address`.
/// Without a root, the server's own is assumed, which still reveals a wrong clock. Returns `None`
/// if the handshake succeeds or the server does not respond. Nothing is sent after the handshake.
pub async fn probe(address: &str, root: Option<Digest>) -> Option<Mismatch> {
    let probe = async { connect(TcpStream::connect(address).await?, PinnedRoot(root), None).await };
    let error = tokio::time::timeout(PROBE_TIMEOUT, probe)
        .await
        .ok()?
        .err()?;
    error.downcast_ref().cloned()
}

/// Returns the root under which `token` may be sent to the coordinator at `address`. A pre-shared
/// token names no root, so the server's certificate must prove that its cluster knows the token.
/// Nothing is sent after the handshake.
///
/// # Errors
/// Returns an error if the server does not respond, or with a [`Mismatch`] if it has no such proof.
pub async fn trusted_root(address: &str, token: &JoinToken) -> Result<Digest, Status> {
    if !token.is_preshared() {
        return Ok(token.root());
    }
    let find = async {
        let stream = connect(TcpStream::connect(address).await?, PinnedRoot(None), None).await?;
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let chain = Chain::new(certificates.iter().map(|der| der.to_vec()))?;
        let root = chain.root();
        let proof = token.proof(&chain.root());
        let has_proof = EndEntityCert::try_from(&chain.certificates()[0])
            .is_ok_and(|leaf| leaf.valid_dns_names().any(|name| name == proof));
        if has_proof {
            Ok(root)
        } else {
            Err(BoxError::from(Mismatch::UnknownToken))
        }
    };
    let found = tokio::time::timeout(PROBE_TIMEOUT, find).await;
    let found = found.map_err(|_| Status::unavailable("it did not respond"))?;
    found.map_err(Status::from_error)
}

/// Performs the handshake with a coordinator under `root`. The error is a [`Mismatch`] if the
/// server is not one.
pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    root: Digest,
    certified: Option<Arc<CertifiedKey>>,
) -> Result<TlsStream<S>, BoxError> {
    connect(stream, PinnedRoot(Some(root)), certified).await
}

async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    verifier: PinnedRoot,
    certified: Option<Arc<CertifiedKey>>,
) -> Result<TlsStream<S>, BoxError> {
    let name = ServerName::try_from(server_name(&verifier.0.unwrap_or_default()))?;
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match certified {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    let connecting = TlsConnector::from(Arc::new(config)).connect(name, stream);
    connecting.await.map_err(|error| match mismatch(&error) {
        Some(mismatch) => mismatch.into(),
        None => error.into(),
    })
}

fn mismatch(error: &io::Error) -> Option<Mismatch> {
    match error.get_ref()?.downcast_ref()? {
        // An open coordinator starts with an HTTP/2 frame.
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            Some(Mismatch::Plaintext)
        }
        rustls::Error::Other(OtherError(error)) => error.downcast_ref().cloned(),
        _ => None,
    }
}

/// Verifies that a chain is a coordinator's, and that it leads to `root`.
pub(crate) fn verify_server(chain: &Chain, root: &Digest, now: UnixTime) -> Result<(), Mismatch> {
    if chain.root() != *root {
        return Err(Mismatch::ForeignCluster);
    }
    let distance = |time: UnixTime| match time.as_secs().abs_diff(now.as_secs()) {
        seconds @ ..7200 => format!("{seconds} s"),
        seconds => format!("{} h", seconds / 3600),
    };
    let verified = chain.verify(KeyUsage::server_auth(), now);
    verified.map_err(|error| match error {
        webpki::Error::CertExpired { not_after, .. } => {
            Mismatch::Clock(format!("expired {} ago", distance(not_after)))
        }
        webpki::Error::CertNotValidYet { not_before, .. } => {
            Mismatch::Clock(format!("becomes valid only in {}", distance(not_before)))
        }
        error => Mismatch::Invalid(error.to_string()),
    })?;
    match chain.subject() {
        Ok((actor, _)) if actor.role == Role::Coordinator => Ok(()),
        _ => Err(Mismatch::Invalid("it is not a coordinator's".to_owned())),
    }
}

/// Accepts only coordinators under one root. Only [`probe`] and [`trusted_root`] omit the root.
#[derive(Debug)]
struct PinnedRoot(Option<Digest>);

impl ServerCertVerifier for PinnedRoot {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificates = std::iter::once(leaf).chain(issuers);
        Chain::new(certificates.map(|der| der.to_vec()))
            .map_err(|error| Mismatch::Invalid(error.to_string()))
            .and_then(|chain| verify_server(&chain, &self.0.unwrap_or_else(|| chain.root()), now))
            .map(|()| ServerCertVerified::assertion())
            .map_err(|mismatch| rustls::Error::Other(OtherError(Arc::new(mismatch))))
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
        let algorithms = &PROVIDER.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
