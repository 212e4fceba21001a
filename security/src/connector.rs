//! Opens gRPC channels to coordinators, in plaintext or with a certificate, and renews that
//! certificate.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use muster_cluster::access::Digest;
use muster_proto::v1::access_client::AccessClient;
use muster_proto::{address, v1};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::codegen::Service;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Endpoint, Uri};
use tonic::{Request, Status};

use crate::dial::{self, BoxError};
use crate::error::Mismatch;
use crate::keyring::Keyring;
use crate::login::Login;
use crate::token::JoinToken;
use crate::{logins, status};

/// The time limit for one renewal.
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum interval between the renewals of a daemon, which bounds the time for which it trusts
/// a replaced CA.
const MAX_RENEW_INTERVAL: Duration = Duration::from_secs(600);

/// The bounds of the delay after a failed renewal.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A gRPC channel to a coordinator.
pub type Channel = InterceptedService<tonic::transport::Channel, Bearer>;

/// The way in which a client connects and identifies itself. The default is plaintext. Clones share
/// their certificate.
#[derive(Clone, Debug, Default)]
pub struct Connector {
    tls: Option<Tls>,
    bearer: Bearer,
    allows_plaintext: bool,
}

#[derive(Clone, Debug)]
enum Tls {
    /// Verifies the server, and presents no certificate.
    Anonymous(Digest),
    Login(Arc<Login>),
    Coordinator(Arc<Keyring>),
}

impl Connector {
    /// Returns a connector that presents a login's certificate.
    #[must_use]
    pub fn with_login(login: Login) -> Self {
        Self::secure(Tls::Login(Arc::new(login)))
    }

    /// Returns a connector that presents a coordinator's certificate.
    #[must_use]
    pub fn with_keyring(keyring: Arc<Keyring>) -> Self {
        Self::secure(Tls::Coordinator(keyring))
    }

    /// Returns a connector that verifies the server against `root`, and presents no certificate.
    #[must_use]
    pub fn anonymous(root: Digest) -> Self {
        Self::secure(Tls::Anonymous(root))
    }

    fn secure(tls: Tls) -> Self {
        Self {
            tls: Some(tls),
            ..Self::default()
        }
    }

    /// Makes every call with the role and name of a user's token, instead of the certificate's.
    #[must_use]
    pub fn acting_as(self, token: &JoinToken) -> Self {
        let value = AsciiMetadataValue::try_from(format!("Bearer {}", token.expose()));
        let mut value = value.expect("a token is ASCII");
        value.set_sensitive(true);
        Self {
            tls: self.tls.or(Some(Tls::Anonymous(token.root()))),
            bearer: Bearer(Some(value)),
            allows_plaintext: false,
        }
    }

    /// Falls back to plaintext if the server does not use TLS. Only for the members of a group that
    /// is being secured.
    #[must_use]
    pub fn allowing_plaintext(self, allows_plaintext: bool) -> Self {
        Self {
            allows_plaintext,
            ..self
        }
    }

    /// Whether every connection uses TLS.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.tls.is_some() && !self.allows_plaintext
    }

    /// Returns the login whose certificate is presented, if any.
    #[must_use]
    pub fn login(&self) -> Option<&Login> {
        match &self.tls {
            Some(Tls::Login(login)) => Some(login),
            _ => None,
        }
    }

    /// Returns a channel that connects at its first call.
    #[must_use]
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        let channel = match self.dialer() {
            Some(dialer) => endpoint.connect_with_connector_lazy(dialer),
            None => endpoint.connect_lazy(),
        };
        Channel::new(channel, self.bearer.clone())
    }

    /// Connects to a coordinator.
    ///
    /// # Errors
    /// Returns an error if the connection fails. [`Mismatch::find`] returns its cause if the server
    /// is not the expected one.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
        let channel = match self.dialer() {
            Some(dialer) => endpoint.connect_with_connector(dialer).await?,
            None => endpoint.connect().await?,
        };
        Ok(Channel::new(channel, self.bearer.clone()))
    }

    fn dialer(&self) -> Option<Dialer> {
        Some(Dialer {
            tls: self.tls.clone()?,
            allows_plaintext: self.allows_plaintext,
        })
    }

    /// Returns a connector with the user's stored login for the cluster that refused a plaintext
    /// call, if there is such a login.
    #[must_use]
    pub fn stored_login_for(refusal: &Status) -> Option<Self> {
        let mut logins = logins::all().ok()?.into_iter();
        let login = logins.find(|login| status::requires_login_with(refusal, &login.root()));
        login.map(Self::with_login)
    }

    /// Obtains a new certificate from the coordinator at `address`, and returns its lifetime. Only
    /// channels that are opened afterwards present it.
    ///
    /// # Errors
    /// Returns an error if there is no login, or if the coordinator refuses or does not respond.
    pub async fn renew(&self, address: &str) -> Result<Duration, Status> {
        let login = self.login().ok_or_else(status::stale)?;
        let endpoint = address::failover_endpoint(address).map_err(Status::unavailable)?;
        let mut client = AccessClient::new(self.connect_lazy(&endpoint));
        let reply = tokio::time::timeout(RENEW_TIMEOUT, client.renew(v1::RenewRequest {})).await;
        let reply = reply.map_err(|_| Status::unavailable("the renewal timed out"))?;
        let reply = reply?.into_inner();
        let lifetime = Duration::from_millis(reply.lifetime_ms);
        let updated = login.update(reply);
        updated.map_err(|error| Status::internal(error.to_string()))?;
        tracing::debug!("renewed the certificate of {}", login.actor());
        Ok(lifetime)
    }

    /// Keeps a daemon's certificate valid until the future is dropped. Returns immediately if there
    /// is no login. Failures are not reported here, because the daemon's own calls fail too.
    pub async fn keep_renewing(self, configured: Vec<String>) {
        let Some(login) = self.login() else { return };
        let mut retry_delay = MIN_RETRY_DELAY;
        loop {
            let mut delay = retry_delay;
            retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
            for address in configured.iter().chain(&login.coordinators()) {
                if let Ok(lifetime) = self.renew(address).await {
                    delay = (lifetime / 3).clamp(MIN_RETRY_DELAY, MAX_RENEW_INTERVAL);
                    retry_delay = MIN_RETRY_DELAY;
                    break;
                }
            }
            tokio::time::sleep(delay).await;
        }
    }
}

/// Adds a token to every call of a channel, if it has one.
#[derive(Clone, Default)]
pub struct Bearer(Option<AsciiMetadataValue>);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        Ok(request)
    }
}

impl fmt::Debug for Bearer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bearer").finish_non_exhaustive()
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Opens the TLS connections of a channel, each with the current certificate.
#[derive(Clone)]
struct Dialer {
    tls: Tls,
    allows_plaintext: bool,
}

impl Dialer {
    async fn dial(self, uri: Uri) -> Result<TokioIo<Box<dyn Stream>>, BoxError> {
        let address = uri.authority().ok_or("the address has no host")?.as_str();
        let connect = async || {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true).map(|()| stream)
        };
        let (root, certified) = match &self.tls {
            Tls::Anonymous(root) => (*root, None),
            Tls::Login(login) => {
                let (root, certified) = login.identity();
                (root, Some(certified))
            }
            Tls::Coordinator(keyring) => {
                let (root, certified) = keyring.identity(None)?;
                (root, Some(certified))
            }
        };
        let is_plaintext = |error: &BoxError| error.downcast_ref() == Some(&Mismatch::Plaintext);
        let stream: Box<dyn Stream> = match dial::handshake(connect().await?, root, certified).await
        {
            Ok(stream) => Box::new(stream),
            Err(error) if self.allows_plaintext && is_plaintext(&error) => {
                Box::new(connect().await?)
            }
            Err(error) => return Err(error),
        };
        Ok(TokioIo::new(stream))
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().dial(uri))
    }
}
