//! The policy's limit on the age of users' logins and tokens.

use super::{Actor, Credential, NEW_TOKEN_HINT, Token, short_id};
use crate::quantity::format_duration_ms;

/// The value of `login_lifetime` in milliseconds. It does not apply to workers and coordinators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoginLifetime(pub Option<u64>);

impl LoginLifetime {
    /// Checks the age of a login.
    ///
    /// # Errors
    /// Returns a message for its holder if it has expired.
    pub fn check_login(self, login: &Credential, now_ms: u64) -> Result<(), String> {
        let subject = || format!("the login of {}", login.actor);
        self.check(&login.actor, login.created_ms, now_ms, subject)
    }

    /// Checks the age of a token, which could otherwise replace an expired login. The coordinators
    /// read a pre-shared token from a file, and it is valid for as long as they do.
    ///
    /// # Errors
    /// Returns a message for its holder if it has expired.
    pub fn check_token(self, token: &Token, now_ms: u64) -> Result<(), String> {
        if token.expires_ms == Token::PRESHARED_EXPIRY {
            return Ok(());
        }
        let subject = || format!("token {}", short_id(&token.digest));
        self.check(&token.actor, token.created_ms, now_ms, subject)
    }

    fn check(
        self,
        actor: &Actor,
        created_ms: u64,
        now_ms: u64,
        subject: impl FnOnce() -> String,
    ) -> Result<(), String> {
        let age_ms = now_ms.saturating_sub(created_ms);
        match self.0 {
            Some(lifetime_ms) if age_ms >= lifetime_ms && !actor.role.is_machine() => Err(format!(
                "{} has expired, because it is older than {} (login_lifetime); {NEW_TOKEN_HINT}",
                subject(),
                format_duration_ms(lifetime_ms)
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Role;

    #[test]
    fn only_the_logins_and_ordinary_tokens_of_users_expire() {
        let lifetime = LoginLifetime(Some(1_000));
        let login = |role| Credential {
            key: [0; 32],
            actor: Actor::new(role, "ada"),
            token: String::new(),
            created_ms: 5_000,
            revoked_ms: None,
        };
        for role in Role::ALL {
            assert_eq!(lifetime.check_login(&login(role), 5_999), Ok(()));
            let is_valid = lifetime.check_login(&login(role), 6_000).is_ok();
            assert_eq!(is_valid, role.is_machine(), "{role}");
            let unlimited = LoginLifetime::default();
            assert_eq!(unlimited.check_login(&login(role), u64::MAX), Ok(()));
        }
        let token = |expires_ms| Token {
            digest: [0; 32],
            actor: Actor::new(Role::Viewer, "ada"),
            created_ms: 5_000,
            expires_ms,
            uses_left: None,
            revoked_ms: None,
        };
        assert!(lifetime.check_token(&token(None), 6_000).is_err());
        let preshared = token(Token::PRESHARED_EXPIRY);
        assert_eq!(lifetime.check_token(&preshared, 6_000), Ok(()));
    }
}
