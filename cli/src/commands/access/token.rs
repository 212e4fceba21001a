//! `muster token`: creates, lists and revokes the tokens and logins of a secure cluster.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{ArgGroup, Args, Subcommand};
use muster_cluster::access::{check_name, short_id};
use muster_proto::v1;
use muster_runs::notice::warning;
use muster_security::{Actor, Connector, JoinToken, Keyring, Role};
use serde_json::json;
use v1::revoke_request::Target;

use super::{format_time, role_and_name};
use crate::arguments::{parse_duration, parse_nonzero};
use crate::connect::{ClusterArguments, ReadArguments};
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};
use crate::render::show;

/// The time that a new coordinator gets to create its keys. `systemctl start` returns before that.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Create, list and revoke the tokens and logins of a secure cluster
#[derive(Debug, Args)]
pub(crate) struct TokenCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Create(Create),
    List(List),
    Revoke(Revoke),
}

impl TokenCommand {
    pub(crate) async fn run(self) -> Outcome {
        match self.action {
            Action::Create(create) => create.run().await,
            Action::List(list) => list.run().await,
            Action::Revoke(revoke) => revoke.run().await,
        }
    }
}

/// A limit, or `None` for no limit.
#[derive(Clone, Copy, Debug)]
struct Limit<T>(Option<T>);

fn parse_ttl(text: &str) -> Result<Limit<u64>, String> {
    if text == "never" {
        return Ok(Limit(None));
    }
    let ttl = parse_duration(text).map_err(|reason| format!("{reason}, or `never`"))?;
    Ok(Limit(u64::try_from(ttl.as_millis()).ok()))
}

fn parse_uses(text: &str) -> Result<Limit<u32>, String> {
    if text == "unlimited" {
        return Ok(Limit(None));
    }
    let uses = parse_nonzero::<std::num::NonZero<u32>>(text);
    let uses = uses.map_err(|reason| format!("{reason}, or `unlimited`"))?;
    Ok(Limit(Some(uses.get())))
}

fn parse_name(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned())
}

/// Print a new token, with which a user logs in or a machine joins
#[derive(Debug, Args)]
#[command(
    after_help = "A viewer reads everything. A submitter submits jobs, and reads and controls only \
     their own. An autoscaler lists jobs, and adds, drains and removes workers. \
     An admin controls everything. Until it is used to log in, a user's token also gives \
     access to a coordinator's dashboard and metrics.\n\nExamples: muster token create --role worker \
     --ttl 1h\n          muster token create --role worker --uses 64\n          muster token create \
     --role submitter --user alice\n          muster token create --role viewer --user prometheus \
     --ttl never"
)]
struct Create {
    /// The role that the token grants
    #[arg(long, value_parser = PossibleValuesParser::new(Role::ALL.map(Role::as_str)).try_map(|role| role.parse::<Role>()))]
    role: Role,
    /// The user's name, which is also the Unix account that runs their jobs. For a worker or
    /// coordinator, the only name or id that may join; it replaces an earlier machine of that name
    #[arg(long, visible_alias = "name", value_name = "NAME", value_parser = parse_name)]
    user: Option<String>,
    /// Time until the token expires, such as 1h or 30d, or `never`. Logins do not expire with it
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_ttl)]
    ttl: Limit<u64>,
    /// Number of machines that can join or log in with the token, or `unlimited`
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_uses)]
    uses: Limit<u32>,
    /// Use the key in this coordinator's data directory instead of an admin's login
    #[arg(long, value_name = "FOLDER")]
    data: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the token and its id as JSON
    #[arg(long)]
    json: bool,
}

impl Create {
    async fn run(self) -> Outcome {
        let name = match (self.user, self.role) {
            (Some(name), _) => name,
            (None, Role::Worker | Role::Coordinator) => String::new(),
            (None, role @ (Role::Viewer | Role::Autoscaler)) => role.to_string(),
            (None, role) => {
                return Err(Failure::bad_input(format!(
                    "--role {role} needs --user NAME, because jobs run under that name"
                )));
            }
        };
        let client = match &self.data {
            None => self.cluster.client()?,
            Some(data) => {
                let address = wait_for_first_start(data).await;
                let keyring = Keyring::open(data)?.ok_or_else(|| {
                    let data = data.display();
                    Failure::bad_input(format!(
                        "--data {data}: this is not the directory of a secure coordinator"
                    ))
                })?;
                self.cluster
                    .client_with(Connector::with_keyring(Arc::new(keyring)), address)?
            }
        };
        let request = v1::CreateTokenRequest {
            actor: Some((&Actor::new(self.role, name)).into()),
            ttl_ms: self.ttl.0,
            uses: self.uses.0,
        };
        let v1::CreateTokenReply { token, id } = client.create_token(request).await?;
        print_lines([if self.json {
            json!({ "token": token, "id": id }).to_string()
        } else {
            token
        }]);
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the address of the secure coordinator in `data`, which it records once it has its keys.
async fn wait_for_first_start(data: &Path) -> Option<String> {
    let keys = Keyring::folder_in(data).read_dir();
    if keys.is_err_and(|error| error.kind() != ErrorKind::NotFound) {
        // The caller reports why the keys cannot be read.
        return None;
    }
    let deadline = Instant::now() + FIRST_START_TIMEOUT;
    let mut address = muster_coordinator::last_listen_address(data);
    if address.is_none() {
        eprint_line(&format!(
            "waiting for a secure coordinator to start in {}",
            data.display()
        ));
    }
    while address.is_none() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        address = muster_coordinator::last_listen_address(data);
    }
    address
}

/// List the tokens, and the logins of users and machines
#[derive(Debug, Args)]
struct List {
    /// Also list used, expired and revoked entries of the last 30 days
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// A token or a login.
#[derive(Debug, serde::Serialize)]
struct Entry {
    id: String,
    kind: &'static str,
    role: String,
    name: String,
    state: &'static str,
    created_ms: u64,
    expires_ms: Option<u64>,
    uses_left: Option<u32>,
    /// For a login, the token that created it.
    token: Option<String>,
}

impl Entry {
    fn all(tokens: Vec<v1::TokenRecord>, credentials: Vec<v1::CredentialRecord>) -> Vec<Self> {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let tokens = tokens.into_iter().map(|token| {
            let (role, name) = role_and_name(token.actor.as_ref());
            Self {
                id: short_id(&token.digest),
                kind: "token",
                role,
                name,
                state: match (token.revoked_ms, token.uses_left, token.expires_ms) {
                    (Some(_), _, _) => "revoked",
                    (_, Some(0), _) => "used",
                    (_, _, Some(ms)) if u128::from(ms) <= now_ms => "expired",
                    _ => "valid",
                },
                created_ms: token.created_ms,
                expires_ms: token.expires_ms,
                uses_left: token.uses_left,
                token: None,
            }
        });
        let logins = credentials.into_iter().map(|login| {
            let (role, name) = role_and_name(login.actor.as_ref());
            Self {
                id: short_id(&login.key),
                kind: "login",
                role,
                name,
                state: login.revoked_ms.map_or("valid", |_| "revoked"),
                created_ms: login.created_ms,
                expires_ms: None,
                uses_left: None,
                token: Some(login.token).filter(|token| !token.is_empty()),
            }
        });
        let mut entries: Vec<Self> = tokens.chain(logins).collect();
        entries.sort_by_key(|entry| entry.created_ms);
        entries
    }

    fn row(self) -> Vec<String> {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let is_token = self.kind == "token";
        let uses = || {
            self.uses_left
                .map_or("unlimited".to_owned(), |uses| uses.to_string())
        };
        vec![
            self.id,
            self.kind.to_owned(),
            self.role,
            or_dash(Some(self.name).filter(|name| !name.is_empty())),
            self.state.to_owned(),
            format_time(self.created_ms),
            self.expires_ms.map_or("never".to_owned(), format_time),
            or_dash(is_token.then(uses)),
        ]
    }
}

impl List {
    async fn run(self) -> Outcome {
        let access = self.cluster.client()?.tokens().await?;
        let mut entries = Entry::all(access.tokens, access.credentials);
        entries.retain(|entry| self.all || entry.state == "valid");
        if self.json {
            print_lines(entries.iter().map(|entry| json!(entry).to_string()));
        } else {
            let header = [
                "ID",
                "KIND",
                "ROLE",
                "NAME",
                "STATE",
                "CREATED",
                "EXPIRES",
                "USES LEFT",
            ];
            let rows: Vec<Vec<String>> = entries.into_iter().map(Entry::row).collect();
            print_lines([show::table(&header, &rows)]);
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Revoke a token with its logins, or a login, a user or a worker, and close their connections
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("target").required(true),
    after_help = "A revoked worker loses its ranks at once; drain it first if it is healthy. A revoked \
     user's jobs keep running until an admin cancels them.\n\nExamples: muster token revoke \
     3f9c2a71b0de\n          muster token revoke --user alice\n          muster token revoke --worker gpu-7"
)]
struct Revoke {
    /// An id from `muster token list`, or a whole token
    #[arg(value_name = "ID", group = "target")]
    id: Option<String>,
    /// Revoke all tokens and logins of this user
    #[arg(long, value_name = "NAME", group = "target", value_parser = parse_name)]
    user: Option<String>,
    /// Revoke this worker
    #[arg(long, value_name = "NAME", group = "target", value_parser = parse_name)]
    worker: Option<String>,
    /// Revoke only tokens, and keep the logins that were created with them
    #[arg(long)]
    keep_logins: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print one JSON object per revoked entry
    #[arg(long)]
    json: bool,
}

impl Revoke {
    async fn run(self) -> Outcome {
        let id = self.id.map(|id| match id.parse::<JoinToken>() {
            Ok(token) => Ok(token.id()),
            Err(_) if id.len() == 12 && hex::decode(&id).is_ok() => Ok(id.to_lowercase()),
            Err(_) => Err(Failure::bad_input(
                "expected an id from `muster token list` or a whole token; to revoke by name, use \
                 --user or --worker",
            )),
        });
        let by_name = self
            .user
            .map(Target::User)
            .or(self.worker.map(Target::Worker));
        let request = v1::RevokeRequest {
            target: id.transpose()?.map(Target::Id).or(by_name),
            keep_credentials: self.keep_logins,
        };
        let client = self.cluster.client()?;
        let reply = client.revoke(request).await?;
        // The list is unavailable if admins revoke themselves.
        let tokens = client.tokens().await.unwrap_or_default().tokens;
        for token in Entry::all(tokens, Vec::new()) {
            if token.state == "valid"
                && reply
                    .credentials
                    .iter()
                    .any(|login| login.token == token.id)
            {
                eprint_line(&warning!(
                    Service,
                    "the revoked machine can join again with its token, which is still \
                     valid; run `muster token revoke {} --keep-logins`",
                    token.id
                ));
            }
        }
        let entries = Entry::all(reply.tokens, reply.credentials).into_iter();
        print_lines(entries.map(|entry| {
            let Entry {
                kind,
                id,
                role,
                name,
                ..
            } = &entry;
            if self.json {
                json!(Entry {
                    state: "revoked",
                    ..entry
                })
                .to_string()
            } else {
                format!("revoked {kind} {id} of {role} {name}")
                    .trim_end()
                    .to_owned()
            }
        }));
        Ok(ExitCode::SUCCESS)
    }
}
