//! The identities of a local cluster that is secure. The launcher owns the coordinators' data
//! directories, so it uses a coordinator's key to log in as an admin, and then creates a token for
//! each worker. All keys and tokens stay in the cluster's directory.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_client::{Client, Options};
use muster_cluster::access::check_name;
use muster_proto::v1;
use muster_runs::failure::Failure;
use muster_security::{Actor, Connector, Keyring, Role};

/// The file in a cluster's directory that holds the launcher's login.
const LOGIN_FILE: &str = "login.pem";

/// The user under whose name the launchers of other nodes read the ranks' output.
const VIEWER_NAME: &str = "muster-launcher";

/// The time within which a token must be exchanged for a key. A restarted worker keeps its key.
const JOIN_TTL_MS: u64 = 60 * 60 * 1000;

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns a client for the coordinators of the cluster in `folder`. `data` is the data directory
/// of one of them. The user's stored logins play no part.
pub(crate) async fn connect(
    folder: &Path,
    data: &Path,
    addresses: &[String],
    options: Options,
) -> Result<Client, Failure> {
    let client = |connector| Client::with_connector(addresses.to_vec(), options.clone(), connector);
    let Some(keyring) = Keyring::open(data)? else {
        return Ok(client(Connector::default())?);
    };
    let coordinator = client(Connector::with_keyring(Arc::new(keyring)))?;
    let name = Some(muster_client::user_name()).filter(|name| check_name(name).is_ok());
    let admin = Actor::new(Role::Admin, name.unwrap_or_else(|| "admin".to_owned()));
    let start = Instant::now();
    let token = loop {
        // The key is refused until the first leader has registered it.
        match create_token(&coordinator, &admin, Some(JOIN_TTL_MS), Some(1)).await {
            Ok(token) => break token.parse().map_err(Failure::failed)?,
            Err(failure) if start.elapsed() >= options.timeout => return Err(failure),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    let login = muster_security::join(addresses, &token, None, options.timeout).await?;
    let login = login.save_as(&folder.join(LOGIN_FILE))?;
    let client = client(Connector::with_login(login))?;
    // The viewer tokens of earlier runs do not expire. The call fails if there are none.
    let earlier_viewers = v1::RevokeRequest {
        target: Some(v1::revoke_request::Target::User(VIEWER_NAME.to_owned())),
        keep_credentials: false,
    };
    let _ = client.revoke(earlier_viewers).await;
    Ok(client)
}

/// Returns a token for the worker with this name, or `None` if the cluster is open. The token
/// replaces the key that an earlier run registered under that name.
///
/// # Errors
/// Returns an error if the coordinator does not answer, or refuses the request.
pub async fn worker_token(client: &Client, name: &str) -> Result<Option<String>, Failure> {
    if !client.connector().is_secure() {
        return Ok(None);
    }
    // A worker that is killed before it has stored its key uses the token again.
    let worker = Actor::new(Role::Worker, name);
    let token = create_token(client, &worker, Some(JOIN_TTL_MS), None).await;
    token.map(Some)
}

/// Returns a token that can only read, or `None` if the cluster is open.
pub(crate) async fn viewer_token(client: &Client) -> Result<Option<String>, Failure> {
    if !client.connector().is_secure() {
        return Ok(None);
    }
    let viewer = Actor::new(Role::Viewer, VIEWER_NAME);
    create_token(client, &viewer, None, Some(1)).await.map(Some)
}

async fn create_token(
    client: &Client,
    actor: &Actor,
    ttl_ms: Option<u64>,
    uses: Option<u32>,
) -> Result<String, Failure> {
    let request = v1::CreateTokenRequest {
        actor: Some(actor.into()),
        ttl_ms,
        uses,
    };
    Ok(client.create_token(request).await?.token)
}
