//! The commands that change tokens, credentials and roots.

use std::sync::Arc;

use super::{Access, Actor, Credential, Digest, NEW_TOKEN_HINT, Role, Token, short_id};

/// The time for which an unusable token or a revoked credential is kept, so that its holder gets a
/// specific error.
const RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// The maximum number of tokens, and of credentials. Each list must fit in one reply.
const MAX_ENTRIES: usize = 100_000;

/// A change to [`Access`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessCommand {
    /// Adds a token.
    CreateToken(Token),
    /// Uses a token to register a key.
    Join {
        /// The hash of the token's secret.
        token: Digest,
        /// The hash of the public key.
        key: Digest,
        /// The identity that the key gets.
        actor: Actor,
    },
    /// Registers the key of a founding coordinator, which needs no token.
    RegisterCoordinator {
        /// The hash of the public key.
        key: Digest,
        /// The coordinator.
        actor: Actor,
    },
    /// Revokes tokens, and the credentials that belong to them.
    Revoke {
        /// Selects the tokens and credentials.
        target: RevokeTarget,
        /// Whether to revoke only tokens.
        keeps_credentials: bool,
    },
    /// Adds a root, under which the coordinators then obtain CA certificates. The first root is
    /// active immediately.
    AddRoot(Digest),
    /// Makes a root the active one, and retires all earlier roots.
    ActivateRoot(Digest),
    /// Changes nothing, but records a request in the audit log.
    Record {
        /// The kind of request.
        action: String,
        /// The subject of the request. May be empty.
        target: String,
    },
    /// Like `Record`, for a request that a service has refused.
    RecordRefusal {
        /// The kind of request.
        action: String,
        /// The subject of the request.
        target: String,
    },
}

/// The tokens and credentials that a revocation selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RevokeTarget {
    /// The credential with this short id, or the token with it and the credentials it registered.
    Id(String),
    /// Everything that belongs to this user, in any role.
    User(String),
    /// Everything that belongs to this worker.
    Worker(String),
}

impl RevokeTarget {
    fn matches(&self, actor: &Actor, digest: &Digest) -> bool {
        match self {
            Self::Id(id) => short_id(digest) == *id,
            Self::User(name) => !actor.role.is_machine() && actor.name == *name,
            Self::Worker(name) => actor.role == Role::Worker && actor.name == *name,
        }
    }

    fn describe(&self) -> String {
        match self {
            Self::Id(id) => id.clone(),
            Self::User(name) => format!("user {name}"),
            Self::Worker(name) => format!("worker {name}"),
        }
    }
}

impl AccessCommand {
    /// Returns the action and the target for the audit log. They are stored in snapshots, so their
    /// wording must not change.
    pub(crate) fn describe(&self) -> (&str, String) {
        match self {
            Self::CreateToken(token) => {
                let id = short_id(&token.digest);
                let actor = token.actor.to_string();
                ("create-token", format!("{id} for {}", actor.trim_end()))
            }
            Self::Join { token, .. } => ("join", format!("token {}", short_id(token))),
            Self::RegisterCoordinator { .. } => ("join", String::new()),
            Self::Revoke { target, .. } => ("revoke", target.describe()),
            Self::AddRoot(root) => ("add-ca", short_id(root)),
            Self::ActivateRoot(root) => ("activate-ca", short_id(root)),
            Self::Record { action, target } | Self::RecordRefusal { action, target } => {
                (action, target.clone())
            }
        }
    }
}

impl Access {
    /// Checks that a token can register `key` for `actor`. Returns `false` if the key is registered
    /// already, as after a lost reply or a restore from a backup.
    ///
    /// # Errors
    /// Returns the reason for refusing the key.
    pub fn check_join(
        &self,
        token: &Digest,
        key: &Digest,
        actor: &Actor,
        now_ms: u64,
    ) -> Result<bool, String> {
        let token = self.known_token(token)?;
        let id = short_id(&token.digest);
        let known = self.credential(key);
        let same = known.filter(|known| known.actor == *actor && known.revoked_ms.is_none());
        if same.is_some_and(|known| known.token == id) {
            return Ok(false);
        }
        token.check(now_ms)?;
        let Actor { role, name } = &token.actor;
        if *role != actor.role {
            return Err(format!(
                "token {id} has the role {role}, so a {} cannot join with it; create one with \
                 `muster token create --role {0}`",
                actor.role
            ));
        }
        if !name.is_empty() && *name != actor.name {
            return Err(format!("token {id} is for {role} {name}, not for {actor}"));
        }
        if known.is_some() {
            let reason = "this key is already registered; join with a new key";
            return same.map(|_| false).ok_or_else(|| reason.to_owned());
        }
        // Otherwise any token could be used to take over a machine's name, and its ranks.
        if name.is_empty() && self.valid_credential(actor).is_some() {
            return Err(format!(
                "{actor} has already joined with another key; choose another name, or replace it \
                 with a token from `muster token create --role {role} --name {}`",
                actor.name
            ));
        }
        check_capacity(self.credentials.len(), "credentials")?;
        Ok(true)
    }

    /// Returns the token whose secret has this hash.
    ///
    /// # Errors
    /// Returns a message for the token's holder if there is no such token.
    pub fn known_token(&self, digest: &Digest) -> Result<&Token, String> {
        self.token(digest).ok_or_else(|| {
            let id = short_id(digest);
            format!("this cluster does not know token {id}; {NEW_TOKEN_HINT}")
        })
    }

    /// Returns the tokens and credentials that a revocation selects, including revoked ones.
    ///
    /// # Errors
    /// Returns an error if it selects nothing.
    pub fn select(
        &self,
        target: &RevokeTarget,
        keeps_credentials: bool,
    ) -> Result<(Vec<&Token>, Vec<&Credential>), String> {
        let tokens = self.tokens();
        let tokens = tokens.filter(|token| target.matches(&token.actor, &token.digest));
        let tokens: Vec<&Token> = tokens.collect();
        let credentials = self.credentials().filter(|credential| {
            let has_token = matches!(target, RevokeTarget::Id(id) if *id == credential.token);
            !keeps_credentials && (has_token || target.matches(&credential.actor, &credential.key))
        });
        let credentials: Vec<&Credential> = credentials.collect();
        if tokens.is_empty() && credentials.is_empty() {
            return Err(format!(
                "no token or login matches {}; run `muster token list`",
                target.describe()
            ));
        }
        Ok((tokens, credentials))
    }

    /// Applies a command at `now_ms`, the time of its log entry.
    pub(crate) fn apply(&mut self, command: AccessCommand, now_ms: u64) -> Result<(), String> {
        self.prune(now_ms);
        let result = self.change(command, now_ms);
        self.index_revoked_workers();
        result
    }

    /// Moves the lifetimes of the tokens that were created at or after `since_ms`.
    pub(crate) fn shift_tokens(&mut self, since_ms: u64, by_ms: i64) {
        for token in self.tokens.values_mut() {
            if token.created_ms >= since_ms && token.expires_ms != Token::PRESHARED_EXPIRY {
                let token = Arc::make_mut(token);
                token.created_ms = token.created_ms.saturating_add_signed(by_ms);
                token.expires_ms = token.expires_ms.map(|ms| ms.saturating_add_signed(by_ms));
            }
        }
    }

    fn change(&mut self, command: AccessCommand, now_ms: u64) -> Result<(), String> {
        match command {
            AccessCommand::CreateToken(token) => {
                check_capacity(self.tokens.len(), "tokens")?;
                self.tokens.entry(token.digest).or_insert(Arc::new(token));
            }
            AccessCommand::Join { token, key, actor } => {
                if self.check_join(&token, &key, &actor, now_ms)? {
                    if let Some(token) = self.tokens.get_mut(&token).map(Arc::make_mut) {
                        token.uses_left = token.uses_left.map(|uses| uses.saturating_sub(1));
                    }
                    self.register(key, actor, short_id(&token), now_ms);
                }
            }
            AccessCommand::RegisterCoordinator { key, actor } => {
                if self.credential(&key).is_none() {
                    self.register(key, actor, String::new(), now_ms);
                }
            }
            AccessCommand::Revoke {
                target,
                keeps_credentials,
            } => {
                let (tokens, credentials) = self.select(&target, keeps_credentials)?;
                let tokens: Vec<Digest> = tokens.iter().map(|token| token.digest).collect();
                let keys: Vec<Digest> = credentials.iter().map(|entry| entry.key).collect();
                for digest in tokens {
                    self.tokens.entry(digest).and_modify(|token| {
                        Arc::make_mut(token).revoked_ms.get_or_insert(now_ms);
                    });
                }
                for key in keys {
                    self.revoke_credential(key, now_ms);
                }
            }
            AccessCommand::AddRoot(root) => {
                if !self.roots.contains(&root) {
                    self.roots.push(root);
                }
            }
            AccessCommand::ActivateRoot(root) => {
                let index = self.roots.iter().position(|known| *known == root);
                let index = index.filter(|index| *index >= self.active_root);
                self.active_root = index.ok_or("a later rotation has replaced this CA")?;
            }
            AccessCommand::Record { .. } | AccessCommand::RecordRefusal { .. } => {}
        }
        Ok(())
    }

    /// Adds a credential. It replaces a machine's previous one; a user may have several.
    fn register(&mut self, key: Digest, actor: Actor, token: String, now_ms: u64) {
        let previous = self.valid_credential(&actor).map(|previous| previous.key);
        if let Some(previous) = previous.filter(|_| actor.role.is_machine()) {
            self.revoke_credential(previous, now_ms);
        }
        let credential = Credential {
            key,
            actor,
            token,
            created_ms: now_ms,
            revoked_ms: None,
        };
        self.credentials.insert(key, Arc::new(credential));
    }

    fn revoke_credential(&mut self, key: Digest, now_ms: u64) {
        self.credentials.entry(key).and_modify(|credential| {
            Arc::make_mut(credential).revoked_ms.get_or_insert(now_ms);
        });
    }

    fn prune(&mut self, now_ms: u64) {
        let is_recent = |ms: u64| ms.saturating_add(RETENTION_MS) > now_ms;
        // A list that is nearly full keeps only its usable entries.
        let has_room = self.tokens.len() < MAX_ENTRIES - 1;
        self.tokens.retain(|_, token| {
            let used_ms = (token.uses_left == Some(0)).then_some(token.created_ms);
            let expired_ms = token.expires_ms.filter(|ms| *ms <= now_ms);
            let unusable_ms = token.revoked_ms.or(expired_ms).or(used_ms);
            token.expires_ms == Token::PRESHARED_EXPIRY
                || unusable_ms.is_none_or(|ms| has_room && is_recent(ms))
        });
        let has_room = self.credentials.len() < MAX_ENTRIES - 1;
        self.credentials.retain(|_, credential| {
            credential
                .revoked_ms
                .is_none_or(|ms| has_room && is_recent(ms))
        });
    }
}

fn check_capacity(len: usize, kind: &str) -> Result<(), String> {
    if len < MAX_ENTRIES {
        return Ok(());
    }
    Err(format!(
        "the cluster has reached its limit of {MAX_ENTRIES} {kind}; revoke unused ones"
    ))
}
