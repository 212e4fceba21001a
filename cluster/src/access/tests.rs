//! Tests of tokens, revocation, rotation and the audit log.

use super::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn create(access: &mut Access, number: u8, actor: Actor, uses_left: Option<u32>) {
    let token = Token {
        digest: [number; 32],
        actor,
        created_ms: 0,
        expires_ms: Some(1000),
        uses_left,
        revoked_ms: None,
    };
    access.apply(AccessCommand::CreateToken(token), 0).unwrap();
}

fn join(access: &mut Access, token: u8, key: u8, actor: Actor, now_ms: u64) -> Result<(), String> {
    let token = [token; 32];
    let key = [key; 32];
    access.apply(AccessCommand::Join { token, key, actor }, now_ms)
}

fn revoke(access: &mut Access, target: RevokeTarget, keeps: bool) -> Result<(), String> {
    let command = AccessCommand::Revoke {
        target,
        keeps_credentials: keeps,
    };
    access.apply(command, 10)
}

fn worker(name: &str) -> Actor {
    Actor::new(Role::Worker, name)
}

#[track_caller]
fn assert_refused(result: Result<(), String>, expected: &str) {
    let reason = result.unwrap_err();
    assert!(reason.contains(expected), "{reason}");
}

#[test]
fn token_registers_one_key_before_it_expires() {
    let access = &mut Access::default();
    create(access, 1, worker(""), Some(1));
    assert_refused(join(access, 1, 7, worker("a"), 3000), "expired 2 s ago");
    assert_refused(join(access, 2, 7, worker("a"), 0), "does not know token");
    let admin = Actor::new(Role::Admin, "a");
    assert_refused(join(access, 1, 7, admin, 0), "has the role worker");
    join(access, 1, 7, worker("a"), 999).unwrap();
    // A retry after a lost reply succeeds, even though the token has expired since.
    join(access, 1, 7, worker("a"), 3000).unwrap();
    assert_refused(join(access, 1, 8, worker("b"), 0), "already been used");
    assert_refused(join(access, 1, 7, worker("b"), 0), "already been used");
}

#[test]
fn only_a_named_token_replaces_a_machine() {
    let access = &mut Access::default();
    create(access, 1, worker(""), None);
    create(access, 2, worker("a"), None);
    join(access, 1, 7, worker("a"), 0).unwrap();
    assert_refused(join(access, 1, 8, worker("a"), 0), "--name a");
    assert_refused(join(access, 2, 8, worker("b"), 0), "is for worker a");
    join(access, 2, 8, worker("a"), 5).unwrap();
    assert_eq!(access.credential(&[7; 32]).unwrap().revoked_ms, Some(5));
    assert!(!access.is_worker_revoked("a"));
}

#[test]
fn revoking_a_token_revokes_its_credentials_unless_they_are_kept() {
    let access = &mut Access::default();
    create(access, 1, worker(""), None);
    join(access, 1, 7, worker("a"), 0).unwrap();
    let id = || RevokeTarget::Id(short_id(&[1; 32]));
    revoke(access, id(), true).unwrap();
    assert_refused(join(access, 1, 8, worker("b"), 0), "was revoked");
    assert!(!access.is_worker_revoked("a"));
    revoke(access, id(), false).unwrap();
    assert!(access.is_worker_revoked("a"));
    assert_refused(join(access, 1, 7, worker("a"), 0), "was revoked");
    // A user of the same name is a different identity.
    let user = RevokeTarget::User("a".to_owned());
    assert_refused(revoke(access, user, false), "no token or login matches");
}

#[test]
fn restored_group_forgets_its_coordinators_and_admits_a_known_key_with_a_new_token() {
    let access = &mut Access::default();
    let key = [9; 32];
    let actor = Actor::coordinator(2);
    let register = AccessCommand::RegisterCoordinator { key, actor };
    access.apply(register, 0).unwrap();
    create(access, 1, worker(""), None);
    join(access, 1, 7, worker("a"), 0).unwrap();
    let restored = &mut access.for_new_group();
    create(restored, 2, worker(""), None);
    assert_refused(join(restored, 2, 7, worker("b"), 0), "already registered");
    assert_refused(join(restored, 2, 7, worker("a"), 3000), "expired");
    join(restored, 2, 7, worker("a"), 0).unwrap();
    assert_eq!(restored.credentials().count(), 1);
}

#[test]
fn valid_credentials_outlive_their_tokens() {
    let access = &mut Access::default();
    create(access, 1, worker(""), None);
    join(access, 1, 7, worker("a"), 0).unwrap();
    join(access, 1, 8, worker("b"), 0).unwrap();
    revoke(access, RevokeTarget::Worker("b".to_owned()), false).unwrap();
    let later = 400 * DAY_MS;
    access
        .apply(AccessCommand::AddRoot([1; 32]), later)
        .unwrap();
    let names: Vec<&str> = access.credentials().map(|c| &*c.actor.name).collect();
    assert_eq!((access.tokens().count(), names), (0, vec!["a"]));
}

#[test]
fn revocation_of_a_preshared_token_is_never_forgotten() {
    let access = &mut Access::default();
    let register = AccessCommand::CreateToken(Token {
        digest: [1; 32],
        actor: worker(""),
        created_ms: 0,
        expires_ms: Token::PRESHARED_EXPIRY,
        uses_left: None,
        revoked_ms: None,
    });
    access.apply(register.clone(), 0).unwrap();
    revoke(access, RevokeTarget::Id(short_id(&[1; 32])), false).unwrap();
    let later = 400 * DAY_MS;
    access.apply(register, later).unwrap();
    assert_refused(join(access, 1, 7, worker("a"), later), "was revoked");
}

#[test]
fn rotation_never_returns_to_an_earlier_root() {
    let access = &mut Access::default();
    for root in [1, 2, 3] {
        access.apply(AccessCommand::AddRoot([root; 32]), 0).unwrap();
    }
    assert_eq!(access.active_root(), Some(&[1; 32]));
    let mut activate = |root| access.apply(AccessCommand::ActivateRoot([root; 32]), 0);
    activate(3).unwrap();
    assert_refused(activate(2), "a later rotation");
    assert_eq!(access.retired_roots(), [[1; 32], [2; 32]]);
}

#[test]
fn flood_displaces_only_its_own_audit_records_until_the_log_is_full() {
    let mut log = AuditLog::default();
    let push = |log: &mut AuditLog, name: &str| {
        log.push(AuditRecord {
            seq: log.next_seq(),
            stamp_ms: 0,
            actor: worker(name),
            action: String::new(),
            target: String::new(),
            is_refused: false,
        });
    };
    push(&mut log, "admin");
    for _ in 0..audit::MAX_RECORDS_PER_NAME + 2 {
        push(&mut log, "flood");
    }
    let first_after = |log: &AuditLog, seq| log.after(seq).next().map(|record| record.seq);
    assert_eq!(
        (first_after(&log, 0), first_after(&log, 1)),
        (Some(1), Some(4))
    );
    for number in 0..audit::MAX_RECORDS {
        push(&mut log, &(number % 20).to_string());
    }
    assert_eq!(log.after(0).count(), audit::MAX_RECORDS);
    assert_eq!(
        first_after(&log, 0),
        Some(audit::MAX_RECORDS_PER_NAME as u64 + 4)
    );
}

#[test]
fn names_are_safe_in_certificates_and_terminals() {
    for name in ["ada", "_apt", "ada@example.org", "gpu-7", "1"] {
        assert_eq!(check_name(name), Ok(()));
    }
    for name in ["", "-a", "a/b", "a b", "ä", "\u{1b}[2J", &"x".repeat(64)] {
        assert!(check_name(name).is_err(), "{name:?}");
    }
}
