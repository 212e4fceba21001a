//! Protobuf conversions for identities, tokens, credentials, audit records and job secrets.

use muster_cluster::access::{
    Access, AccessCommand, Actor, AuditRecord, Credential, Digest, JobSecrets, RevokeTarget, Token,
};
use v1::access_command::Command as Wire;
use v1::revoke_request::Target;

use super::error::{BadMessage, invalid};
use crate::v1;

/// Converts a required field to an actor. The name is not validated.
///
/// # Errors
/// Returns an error if the field is missing or the role is unknown.
pub fn actor(message: Option<v1::Actor>) -> Result<Actor, BadMessage> {
    let message = message.ok_or(BadMessage::Missing("actor"))?;
    let role = message.role.parse();
    let role = role.map_err(|reason| invalid("role", reason))?;
    Ok(Actor::new(role, message.name))
}

/// Converts a message to the target of a revocation.
///
/// # Errors
/// Returns an error if the target is missing.
pub fn revoke_target(message: v1::RevokeRequest) -> Result<RevokeTarget, BadMessage> {
    Ok(match message.target.ok_or(BadMessage::Missing("target"))? {
        Target::Id(id) => RevokeTarget::Id(id),
        Target::User(name) => RevokeTarget::User(name),
        Target::Worker(name) => RevokeTarget::Worker(name),
    })
}

fn digest(bytes: &[u8]) -> Result<Digest, BadMessage> {
    let wrong_length = |_| invalid("hash", format!("expected 32 bytes, found {}", bytes.len()));
    bytes.try_into().map_err(wrong_length)
}

impl From<&Actor> for v1::Actor {
    fn from(actor: &Actor) -> Self {
        Self {
            role: actor.role.to_string(),
            name: actor.name.clone(),
        }
    }
}

impl From<&Token> for v1::TokenRecord {
    fn from(token: &Token) -> Self {
        Self {
            digest: token.digest.to_vec(),
            actor: Some((&token.actor).into()),
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            uses_left: token.uses_left,
            revoked_ms: token.revoked_ms,
        }
    }
}

impl TryFrom<v1::TokenRecord> for Token {
    type Error = BadMessage;

    fn try_from(message: v1::TokenRecord) -> Result<Self, BadMessage> {
        Ok(Self {
            digest: digest(&message.digest)?,
            actor: actor(message.actor)?,
            created_ms: message.created_ms,
            expires_ms: message.expires_ms,
            uses_left: message.uses_left,
            revoked_ms: message.revoked_ms,
        })
    }
}

impl From<&Credential> for v1::CredentialRecord {
    fn from(credential: &Credential) -> Self {
        Self {
            key: credential.key.to_vec(),
            actor: Some((&credential.actor).into()),
            token: credential.token.clone(),
            created_ms: credential.created_ms,
            revoked_ms: credential.revoked_ms,
        }
    }
}

impl TryFrom<v1::CredentialRecord> for Credential {
    type Error = BadMessage;

    fn try_from(message: v1::CredentialRecord) -> Result<Self, BadMessage> {
        Ok(Self {
            key: digest(&message.key)?,
            actor: actor(message.actor)?,
            token: message.token,
            created_ms: message.created_ms,
            revoked_ms: message.revoked_ms,
        })
    }
}

impl From<&Access> for v1::AccessState {
    fn from(access: &Access) -> Self {
        Self {
            roots: access.roots().iter().map(Vec::from).collect(),
            active_root: u32::try_from(access.retired_roots().len()).unwrap_or(u32::MAX),
            tokens: access.tokens().map(Into::into).collect(),
            credentials: access.credentials().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::AccessState> for Access {
    type Error = BadMessage;

    fn try_from(message: v1::AccessState) -> Result<Self, BadMessage> {
        let roots = message.roots.iter().map(|root| digest(root));
        let tokens = message.tokens.into_iter().map(Token::try_from);
        let credentials = message.credentials.into_iter().map(Credential::try_from);
        Ok(Self::restore(
            roots.collect::<Result<_, _>>()?,
            message.active_root as usize,
            tokens.collect::<Result<Vec<_>, _>>()?,
            credentials.collect::<Result<Vec<_>, _>>()?,
        ))
    }
}

impl From<&AuditRecord> for v1::AuditRecord {
    fn from(record: &AuditRecord) -> Self {
        Self {
            seq: record.seq,
            stamp_ms: record.stamp_ms,
            actor: Some((&record.actor).into()),
            action: record.action.clone(),
            target: record.target.clone(),
            is_refused: record.is_refused,
        }
    }
}

impl TryFrom<v1::AuditRecord> for AuditRecord {
    type Error = BadMessage;

    fn try_from(message: v1::AuditRecord) -> Result<Self, BadMessage> {
        Ok(Self {
            seq: message.seq,
            stamp_ms: message.stamp_ms,
            actor: actor(message.actor)?,
            action: message.action,
            target: message.target,
            is_refused: message.is_refused,
        })
    }
}

impl From<&AccessCommand> for v1::AccessCommand {
    fn from(command: &AccessCommand) -> Self {
        let join = |token: &[u8], key: &Digest, actor: &Actor| v1::JoinCommand {
            token: token.to_vec(),
            key: key.to_vec(),
            actor: Some(actor.into()),
        };
        let command = match command {
            AccessCommand::CreateToken(token) => Wire::CreateToken(token.into()),
            AccessCommand::Join { token, key, actor } => Wire::Join(join(token, key, actor)),
            AccessCommand::RegisterCoordinator { key, actor } => {
                Wire::RegisterCoordinator(join(&[], key, actor))
            }
            AccessCommand::Revoke {
                target,
                keeps_credentials,
            } => Wire::Revoke(v1::RevokeRequest {
                target: Some(match target.clone() {
                    RevokeTarget::Id(id) => Target::Id(id),
                    RevokeTarget::User(name) => Target::User(name),
                    RevokeTarget::Worker(name) => Target::Worker(name),
                }),
                keep_credentials: *keeps_credentials,
            }),
            AccessCommand::AddRoot(root) => Wire::AddRoot(root.to_vec()),
            AccessCommand::ActivateRoot(root) => Wire::ActivateRoot(root.to_vec()),
            AccessCommand::RecordRefusal { action, target } => Wire::Record(v1::AuditRecord {
                action: action.clone(),
                target: target.clone(),
                is_refused: true,
                ..v1::AuditRecord::default()
            }),
            AccessCommand::Record { action, target } => Wire::Record(v1::AuditRecord {
                action: action.clone(),
                target: target.clone(),
                ..v1::AuditRecord::default()
            }),
        };
        let command = Some(command);
        Self { command }
    }
}

impl TryFrom<v1::AccessCommand> for AccessCommand {
    type Error = BadMessage;

    fn try_from(message: v1::AccessCommand) -> Result<Self, BadMessage> {
        let command = message.command.ok_or(BadMessage::Missing("command"))?;
        Ok(match command {
            Wire::CreateToken(token) => Self::CreateToken(token.try_into()?),
            Wire::Join(join) => Self::Join {
                token: digest(&join.token)?,
                key: digest(&join.key)?,
                actor: actor(join.actor)?,
            },
            Wire::RegisterCoordinator(join) => Self::RegisterCoordinator {
                key: digest(&join.key)?,
                actor: actor(join.actor)?,
            },
            Wire::Revoke(revoke) => Self::Revoke {
                keeps_credentials: revoke.keep_credentials,
                target: revoke_target(revoke)?,
            },
            Wire::AddRoot(root) => Self::AddRoot(digest(&root)?),
            Wire::ActivateRoot(root) => Self::ActivateRoot(digest(&root)?),
            Wire::Record(record) if record.is_refused => Self::RecordRefusal {
                action: record.action,
                target: record.target,
            },
            Wire::Record(v1::AuditRecord { action, target, .. }) => Self::Record { action, target },
        })
    }
}

pub(super) fn secrets_to_proto(secrets: &JobSecrets) -> Option<v1::JobSecrets> {
    (*secrets != JobSecrets::default()).then(|| v1::JobSecrets {
        key: secrets.key.map(Vec::from).unwrap_or_default(),
        sealed: secrets.sealed.clone(),
    })
}

pub(super) fn secrets_from_proto(message: Option<v1::JobSecrets>) -> JobSecrets {
    let message = message.unwrap_or_default();
    JobSecrets {
        key: message.key.try_into().ok(),
        sealed: message.sealed,
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::access::Role;

    use super::*;

    #[test]
    fn access_commands_and_state_round_trip() {
        let key = [2; 32];
        let actor = Actor::new(Role::Worker, "a");
        let token = Token {
            digest: [1; 32],
            actor: actor.clone(),
            created_ms: 1,
            expires_ms: Some(2),
            uses_left: Some(0),
            revoked_ms: Some(3),
        };
        let credential = Credential {
            key,
            actor: actor.clone(),
            token: "id".to_owned(),
            created_ms: 4,
            revoked_ms: Some(5),
        };
        let access = Access::restore(vec![[3; 32], [4; 32]], 1, [token.clone()], [credential]);
        assert_eq!(v1::AccessState::from(&access).try_into(), Ok(access));
        let commands = [
            AccessCommand::CreateToken(token),
            AccessCommand::Join {
                token: [1; 32],
                key,
                actor: actor.clone(),
            },
            AccessCommand::RegisterCoordinator { key, actor },
            AccessCommand::Revoke {
                target: RevokeTarget::User("a".to_owned()),
                keeps_credentials: true,
            },
            AccessCommand::AddRoot([3; 32]),
            AccessCommand::ActivateRoot([3; 32]),
            AccessCommand::RecordRefusal {
                action: "exec".to_owned(),
                target: "a".to_owned(),
            },
            AccessCommand::Record {
                action: "backup".to_owned(),
                target: "a".to_owned(),
            },
        ];
        for command in commands {
            assert_eq!(v1::AccessCommand::from(&command).try_into(), Ok(command));
        }
    }
}
