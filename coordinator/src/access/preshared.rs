//! Pre-shared tokens, which a deployment tool generates before the cluster exists. Every member
//! reads them from a folder, and the leader registers them like any other token.

use std::path::Path;

use muster_cluster::access::{AccessCommand, Actor, Role, Token};
use muster_cluster::command::Command;
use muster_security::{Error, JoinToken};
use tonic::Status;

use super::gate::Gate;
use crate::driver_handle::AccessView;
use crate::system::wall_ms;

/// The roles that can have a pre-shared token. A submitter's token would need a user's name.
const ROLES: [Role; 4] = [Role::Admin, Role::Coordinator, Role::Worker, Role::Viewer];

/// The pre-shared tokens of a cluster, at most one for each role. The default has none.
#[derive(Clone, Debug, Default)]
pub struct PresharedTokens(Vec<(Role, JoinToken)>);

impl PresharedTokens {
    /// Reads the files `admin`, `coordinator`, `worker` and `viewer` in `folder`. Only the first is
    /// required.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read, holds no pre-shared token, or repeats another.
    pub fn read(folder: &Path) -> Result<Self, Error> {
        let mut tokens = Self::default();
        for role in ROLES {
            let path = folder.join(role.as_str());
            let text = match std::fs::read(&path) {
                Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
                Err(error)
                    if error.kind() == std::io::ErrorKind::NotFound && role != Role::Admin =>
                {
                    continue;
                }
                Err(error) => return Err(Error::Io { path, error }),
            };
            let token = JoinToken::parse_preshared(&text).and_then(|token| {
                if tokens.contains(&token) {
                    Err("another role has the same token; generate one for each".to_owned())
                } else {
                    Ok(token)
                }
            });
            let token = token.map_err(|reason| Error::BadFile { path, reason })?;
            tokens.0.push((role, token));
        }
        Ok(tokens)
    }

    pub(super) fn of(&self, role: Role) -> Option<&JoinToken> {
        let entry = self.0.iter().find(|(other, _)| *other == role);
        entry.map(|(_, token)| token)
    }

    pub(super) fn to_vec(&self) -> Vec<JoinToken> {
        self.0.iter().map(|(_, token)| token.clone()).collect()
    }

    pub(super) fn contains(&self, token: &JoinToken) -> bool {
        let mut tokens = self.0.iter();
        tokens.any(|(_, other)| other.digest() == token.digest())
    }

    /// Registers the tokens that the replicated state lacks. A revoked token stays revoked.
    pub(super) async fn register(&self, gate: &Gate, view: &AccessView) -> Result<(), Status> {
        for (role, token) in &self.0 {
            if view.access.token(&token.digest()).is_some() {
                continue;
            }
            let name = if role.is_machine() { "" } else { role.as_str() };
            let command = Command::Access(AccessCommand::CreateToken(Token {
                digest: token.digest(),
                actor: Actor::new(*role, name),
                created_ms: wall_ms(),
                expires_ms: Token::PRESHARED_EXPIRY,
                uses_left: None,
                revoked_ms: None,
            }));
            let creator = Actor::coordinator(gate.keyring.member());
            gate.driver.apply(None, Some(creator), command).await?;
        }
        Ok(())
    }
}
