//! The worker's key and certificate on a secure cluster. They are stored in its state directory, so
//! a token is needed only once.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_security::{Actor, Connector, Error, JoinToken, Login, Role};

use crate::options::Options;
use crate::task_event::{EventSender, TaskEvent};

/// The delay before a worker that still has ranks tries to join again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The time limit for joining with a new token if the worker has an identity to fall back on.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The file in the state directory that holds the worker's key and certificate.
const IDENTITY_FILE: &str = "identity.pem";

/// The file that holds the generated name of a worker on an open cluster.
const NAME_FILE: &str = "unique-name";

impl Options {
    /// Whether the worker belongs to a secure cluster: it has a token, or has joined with one
    /// before.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.token.is_some() || self.state.join(IDENTITY_FILE).exists()
    }
}

/// Returns the name that the worker with the state directory `state` has used before, or else
/// `prefix` with a random suffix. A secure cluster never gives a name to a second key by itself, so
/// a worker that `has_token` keeps its name only together with its identity.
///
/// # Errors
/// Returns an error if the stored identity cannot be read.
pub fn unique_name(prefix: &str, state: &Path, has_token: bool) -> Result<String, Error> {
    if let Some(login) = Login::load(&state.join(IDENTITY_FILE))? {
        return Ok(login.actor().name.clone());
    }
    // A name has at most 63 characters.
    let prefix = format!("{prefix:.56}-");
    let [a, b, c] = muster_security::random()?;
    let name = format!("{prefix}{a:02x}{b:02x}{c:02x}");
    if has_token {
        return Ok(name);
    }
    let path = state.join(NAME_FILE);
    match fs::read_to_string(&path) {
        Ok(stored) if stored.starts_with(&prefix) && stored.len() == name.len() => Ok(stored),
        _ => {
            // The worker reports an unusable state directory when it opens it.
            let _ = fs::create_dir_all(state).and_then(|()| fs::write(&path, &name));
            Ok(name)
        }
    }
}

/// The inputs from which a worker gets its identity.
#[derive(Debug)]
pub(crate) struct IdentitySource {
    path: PathBuf,
    actor: Actor,
    join: Vec<String>,
    token: Option<JoinToken>,
}

impl IdentitySource {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            path: options.state.join(IDENTITY_FILE),
            actor: Actor::new(Role::Worker, &options.name),
            join: options.join.clone(),
            token: options.token.clone(),
        }
    }

    /// Whether the worker belongs to a secure cluster, or is about to join one.
    pub(crate) fn is_secure(&self) -> bool {
        self.token.is_some() || self.path.exists()
    }

    /// Returns the worker's connector, after joining if necessary. Failures are reported to the
    /// event loop, which exits unless it has ranks to supervise.
    pub(crate) async fn connector(&self, events: &EventSender) -> Connector {
        loop {
            match self.login().await {
                Ok(login) => return login.map(Connector::with_login).unwrap_or_default(),
                Err(error) => {
                    let _ = events.send(TaskEvent::PermissionDenied(error.to_string()));
                    tokio::time::sleep(RETRY_DELAY).await;
                    tracing::warn!("{error}; retrying");
                }
            }
        }
    }

    async fn login(&self) -> Result<Option<Login>, Error> {
        let stored = Login::load(&self.path)?;
        let is_used = |token: &&JoinToken| {
            stored.as_ref().is_some_and(|stored| {
                stored.token_id() == token.id() && *stored.actor() == self.actor
            })
        };
        let Some(token) = self.token.as_ref().filter(|token| !is_used(token)) else {
            return Ok(stored);
        };
        let timeout = stored.as_ref().map_or(Duration::MAX, |_| REJOIN_TIMEOUT);
        let join = &self.join;
        let actor = Some(&self.actor);
        let mut joined = muster_security::join(join, token, actor, timeout).await;
        // A cluster that was restored with a new CA still lists the stored key under this name.
        if let (Err(Error::Refused(_)), Some(stored)) = (&joined, &stored) {
            let key = stored.key().clone();
            joined = muster_security::join_with_key(join, token, actor, timeout, key)
                .await
                .or(joined);
        }
        match joined {
            Ok(login) => {
                tracing::info!("joined the cluster as {}", self.actor);
                login.save_as(&self.path).map(Some)
            }
            // A fleet's token is often replaced while its workers keep their identities.
            Err(error) if stored.is_some() => {
                tracing::warn!("{error}; using the identity in {}", self.path.display());
                Ok(stored)
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_name_is_kept_with_the_state_directory_of_an_open_cluster() {
        let state = tempfile::tempdir().unwrap();
        let name = |prefix, has_token| unique_name(prefix, state.path(), has_token).unwrap();
        let first = name("pod", false);
        assert_eq!(name("pod", false), first);
        assert_ne!(name("pod", true), first);
        assert!(name("node", false).starts_with("node-"));
    }
}
