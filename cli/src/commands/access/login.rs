//! `muster login`, `muster logout` and `muster whoami`, and the login of a new cluster's admin.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use muster_client::{Client, Options};
use muster_cluster::access::check_name;
use muster_proto::v1;
use muster_security::{Actor, Connector, JoinToken, Keyring, Login, Role, logins};

use super::{TokenArguments, role_and_name};
use crate::arguments::parse_address;
use crate::connect::{ClusterArguments, DEFAULT_TIMEOUT_S};
use crate::failure::{Failure, Outcome};
use crate::render::output::print_lines;

/// The lifetime of the token with which the first admin logs in.
const ADMIN_TOKEN_TTL_MS: u64 = 60_000;

/// Log in to a secure cluster with a token
#[derive(Debug, Args)]
#[command(
    after_help = "Creates a key on this machine and stores it in muster/logins in XDG_CONFIG_HOME or \
     ~/.config. Later commands use the newest login, unless --coordinator selects another \
     cluster.\n\nExample: muster login 10.0.0.1:4600 --token TOKEN"
)]
pub(crate) struct LoginCommand {
    /// Coordinator addresses; any of them redirects to the leader
    #[arg(value_name = "HOST:PORT,...", required = true, value_delimiter = ',', value_parser = parse_address)]
    addresses: Vec<String>,
    #[command(flatten)]
    token: TokenArguments,
    /// Seconds to keep retrying if no coordinator responds
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_TIMEOUT_S)]
    timeout: u64,
}

impl LoginCommand {
    pub(crate) async fn run(self) -> Outcome {
        let token = self.token.read(true)?.ok_or_else(|| {
            Failure::bad_input(
                "a token is required: pass --token, --token-file or MUSTER_TOKEN; an admin creates \
                 one with `muster token create --role submitter --user NAME`",
            )
        })?;
        let login = log_in(&self.addresses, &token, Duration::from_secs(self.timeout)).await?;
        print_lines([describe(&login)]);
        Ok(ExitCode::SUCCESS)
    }
}

fn describe(login: &Login) -> String {
    let actor = login.actor();
    let path = login.path().unwrap_or(Path::new(""));
    format!("logged in as {actor}; the key is in {}", path.display())
}

/// Exchanges a token for a login, which replaces the stored ones for the same coordinators.
async fn log_in(
    addresses: &[String],
    token: &JoinToken,
    timeout: Duration,
) -> Result<Login, Failure> {
    let path = logins::prepare_path(addresses.first().map_or("", String::as_str))?;
    let login = muster_security::join(addresses, token, None, timeout).await?;
    keep_replaced(&login)?;
    let login = login.save_as(&path)?;
    let is_replaced =
        |other: &Login| other.root() == login.root() || logins::has_any(other, addresses);
    for other in logins::all()?.iter().filter(|other| is_replaced(other)) {
        if let Some(other) = other
            .path()
            .filter(|other| std::path::absolute(other).is_ok_and(|other| other != path))
        {
            fs::remove_file(other)?;
        }
    }
    Ok(login)
}

/// Moves aside the cluster's stored login if it has another role or name than `new`. It may be the
/// only admin's.
fn keep_replaced(new: &Login) -> Result<(), Failure> {
    // MUSTER_LOGIN may name a file that does not exist yet.
    for old in logins::all().unwrap_or_default() {
        if let Some(path) = old.path()
            && old.root() == new.root()
            && old.actor() != new.actor()
        {
            let actor = old.actor().to_string();
            let name = actor.replace([' ', '/'], "-");
            let kept = path.with_extension(format!("{name}.replaced"));
            fs::rename(path, &kept)?;
            tracing::warn!(
                "this replaces the login of {actor}, which was moved to {}; set MUSTER_LOGIN to \
                 that file to use it, or delete it",
                kept.display()
            );
        }
    }
    Ok(())
}

/// Logs the current user in as the admin of the cluster that this coordinator has just secured.
/// Waits until the group has a leader, and does nothing if an earlier start has done it.
pub(crate) async fn log_in_first_admin(data: &Path, address: String, keyring: Arc<Keyring>) {
    let marker = muster_coordinator::admin_marker(data);
    if !marker.exists() {
        return;
    }
    match first_admin(address, keyring).await {
        Ok(login) => tracing::info!("{}", describe(&login)),
        Err(failure) => tracing::warn!(
            "cannot create the admin's login: {}; create a token for one with `muster token create \
             --data {} --role admin --user NAME`",
            failure.text,
            data.display()
        ),
    }
    // If the file remains, the next start only logs in again.
    let _ = fs::remove_file(marker);
}

async fn first_admin(address: String, keyring: Arc<Keyring>) -> Result<Login, Failure> {
    logins::prepare_path(&address)?;
    let name = Some(muster_client::user_name()).filter(|name| check_name(name).is_ok());
    let actor = Actor::new(Role::Admin, name.unwrap_or_else(|| "admin".to_owned()));
    let request = v1::CreateTokenRequest {
        actor: Some((&actor).into()),
        ttl_ms: Some(ADMIN_TOKEN_TTL_MS),
        uses: Some(1),
    };
    let addresses = vec![address];
    let client = Client::with_connector(
        addresses.clone(),
        Options::default(),
        Connector::with_keyring(keyring),
    )?;
    let reply = loop {
        // The other members of a group may take any time to start, or to be secured.
        match client.create_token(request.clone()).await {
            Ok(reply) => break reply,
            Err(error) => tracing::debug!("cannot create the admin's token yet: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    let token = reply.token.parse().map_err(Failure::failed)?;
    log_in(
        &addresses,
        &token,
        Duration::from_millis(ADMIN_TOKEN_TTL_MS),
    )
    .await
}

/// Delete a login from this machine
#[derive(Debug, Args)]
#[command(
    after_help = "A copy of the login's file stays valid until an admin revokes it with `muster token revoke`."
)]
pub(crate) struct Logout {
    /// A coordinator of the cluster [default: the newest login]
    #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
    address: Option<String>,
}

impl Logout {
    pub(crate) fn run(self) -> Outcome {
        let login = match &self.address {
            Some(address) => logins::find(std::slice::from_ref(address))?,
            None => logins::all()?.into_iter().next(),
        };
        let Some((login, path)) = login
            .as_ref()
            .and_then(|login| Some((login, login.path()?)))
        else {
            let place = self.address.map(|address| format!(" to {address}"));
            return Err(Failure::bad_input(format!(
                "you are not logged in{}",
                place.unwrap_or_default()
            )));
        };
        fs::remove_file(path)?;
        print_lines([format!(
            "logged out {} from {}",
            login.actor(),
            login.coordinators().join(",")
        )]);
        Ok(ExitCode::SUCCESS)
    }
}

/// Show your role and name on a secure cluster
#[derive(Debug, Args)]
pub(crate) struct Whoami {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Whoami {
    pub(crate) async fn run(self) -> Outcome {
        let reply = self.cluster.client()?.who_am_i().await?;
        let (role, name) = role_and_name(reply.actor.as_ref());
        print_lines([match (self.json, reply.actor.is_some(), reply.is_secure) {
            (true, is_known, is_secure) => {
                let role = is_known.then_some(role);
                let name = is_known.then_some(name);
                serde_json::json!({ "role": role, "name": name, "secure": is_secure }).to_string()
            }
            (false, true, true) => format!("{role} {name}"),
            (false, true, false) => format!("{role} {name}; the cluster still allows plaintext"),
            (false, false, _) => "this cluster is open, and does not identify its users".to_owned(),
        }]);
        Ok(ExitCode::SUCCESS)
    }
}
