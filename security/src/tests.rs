//! Tests of certificates, handshakes and key files. `fuzz` feeds damaged input to the parsers.

mod fuzz;

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use tempfile::TempDir;

use super::*;
use crate::authority::Authority;
use crate::chain::Chain;

const DAY: Duration = DEFAULT_CERTIFICATE_LIFETIME;

fn founder() -> (TempDir, Arc<Keyring>) {
    let data = tempfile::tempdir().unwrap();
    let keyring = Keyring::open_or_create(data.path(), 1).unwrap();
    keyring.found_cluster().unwrap();
    (data, Arc::new(keyring))
}

/// Returns a coordinator that got its CAs from `sponsor`.
fn member(sponsor: &Keyring, id: u64) -> Result<(TempDir, Arc<Keyring>), Error> {
    let data = tempfile::tempdir().unwrap();
    let keyring = Keyring::open_or_create(data.path(), id)?;
    let (request, key) = keyring.request()?;
    keyring.install(&key, sponsor.grant(&request, &[])?)?;
    let reopened = Keyring::open(data.path())?.unwrap();
    Ok((data, Arc::new(reopened)))
}

fn login(issuer: &Keyring) -> Login {
    let key = Key::generate().unwrap();
    let chain = issuer.issue(
        key.public(),
        &Actor::new(Role::Submitter, "ada@example.org"),
    );
    Login::new(key, "id".to_owned(), chain.unwrap(), vec!["a:1".to_owned()]).unwrap()
}

async fn connect(server: &Arc<Keyring>, login: &Login) -> Result<PeerCertificate, Mismatch> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let acceptor = Acceptor::for_grpc(Arc::clone(server)).unwrap();
    let (root, certified) = login.identity();
    let dialing = dial::handshake(near, root, Some(certified));
    let (client, server) = tokio::join!(dialing, acceptor.accept(far));
    client.map_err(|error| *error.downcast::<Mismatch>().unwrap())?;
    Ok(PeerCertificate::of(&server.unwrap()).unwrap().unwrap())
}

fn at(time: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap())
}

#[tokio::test]
async fn login_from_one_member_is_verified_by_another_but_not_by_another_cluster() {
    let (_first_data, first) = founder();
    let (_second_data, second) = member(&first, 2).unwrap();
    let login = login(&second);
    let peer = connect(&first, &login).await.unwrap();
    assert_eq!((&peer.actor, peer.root), (login.actor(), login.root()));
    assert_eq!(Key::id_of(&peer.public_key).unwrap(), peer.key);
    assert!(!peer.is_expired);
    let (_other_data, other) = founder();
    let refused = connect(&other, &login).await.unwrap_err();
    assert_eq!(refused, Mismatch::ForeignCluster);
}

#[tokio::test]
async fn login_from_before_a_rotation_still_verifies_a_member_that_joined_after_it() {
    let (_first_data, first) = founder();
    let login = login(&first);
    let old_root = login.root();
    let new_root = first.add_root().unwrap();
    let (request, _) = founder().1.request().unwrap();
    let before_the_entry = first.grant(&request, &[old_root]).unwrap();
    assert_eq!(before_the_entry.authorities.len(), 1);
    first.set_active_root(new_root);
    let (_second_data, second) = member(&first, 2).unwrap();
    let peer = connect(&second, &login).await.unwrap();
    assert!(!second.is_current(&peer.root));
    assert_eq!(
        second.signing_root().unwrap(),
        first.signing_root().unwrap()
    );
}

#[tokio::test]
async fn longest_chain_of_members_works_and_a_longer_one_is_refused() {
    let mut members = vec![founder()];
    let error = loop {
        match member(&members.last().unwrap().1, 2) {
            Ok(next) => members.push(next),
            Err(error) => break error,
        }
    };
    assert!(error.to_string().contains("rotate-ca"), "{error}");
    let last = &members.last().unwrap().1;
    connect(last, &login(last)).await.unwrap();
}

#[test]
fn wrong_clock_is_named_and_a_worker_cannot_pose_as_a_coordinator() {
    let authority = Authority::new_root(1).unwrap();
    let key = Key::generate().unwrap();
    let now = SystemTime::now();
    let verify = |actor: Actor, time| {
        let chain = authority.issue(key.public(), &actor, &[], (now, DAY));
        let result = dial::verify_server(&chain.unwrap(), &authority.root(), at(time));
        result.map_err(|mismatch| mismatch.to_string())
    };
    let minutes = Duration::from_secs(59 * 60);
    assert_eq!(verify(Actor::coordinator(1), now - minutes), Ok(()));
    let ahead = verify(Actor::coordinator(1), now + 3 * DAY + minutes).unwrap_err();
    assert!(
        ahead.contains("expired 48 h ago according to this machine's clock"),
        "{ahead}"
    );
    let slow = verify(Actor::coordinator(1), now - DAY).unwrap_err();
    assert!(slow.contains("becomes valid only in 23 h"), "{slow}");
    let worker = verify(Actor::new(Role::Worker, "a"), now).unwrap_err();
    assert!(worker.contains("certificate is invalid"), "{worker}");
}

#[test]
fn certificate_that_expired_a_month_ago_still_identifies_its_key() {
    let authority = Authority::new_root(1).unwrap();
    let key = Key::generate().unwrap();
    let actor = Actor::new(Role::Worker, "a");
    let now = SystemTime::now();
    let chain = authority.issue(key.public(), &actor, &[], (now - 31 * DAY, DAY));
    let peer = PeerCertificate::verify(&chain.unwrap(), at(now)).unwrap();
    assert_eq!((peer.key, peer.is_expired), (key.id(), true));
}

#[test]
fn holder_of_a_certificate_cannot_issue_others() {
    let root = Authority::new_root(1).unwrap();
    let key = Key::generate().unwrap();
    let expiry = (SystemTime::now(), DAY);
    let chain = root.issue(key.public(), &Actor::new(Role::Worker, "a"), &[], expiry);
    let forger = Authority {
        number: 1,
        key: key.clone(),
        chain: chain.unwrap(),
    };
    let forged = forger.issue(key.public(), &Actor::coordinator(2), &[], expiry);
    let forged = forged.unwrap();
    assert!(PeerCertificate::verify(&forged, UnixTime::now()).is_err());
    assert!(dial::verify_server(&forged, &root.root(), UnixTime::now()).is_err());
    // Appending the real root to a chain under another root does not help either.
    let other = Authority::new_root(1).unwrap();
    let chain = other.issue(key.public(), &Actor::coordinator(2), &[], expiry);
    let chain = Chain::new([chain.unwrap().to_bytes(), root.chain.to_bytes()].concat()).unwrap();
    assert!(PeerCertificate::verify(&chain, UnixTime::now()).is_err());
    assert!(dial::verify_server(&chain, &root.root(), UnixTime::now()).is_err());
}

#[test]
fn login_file_is_private_and_a_renewal_does_not_undo_a_logout() {
    let (data, keyring) = founder();
    let path = data.path().join("logins/a.pem");
    let saved = login(&keyring).save_as(&path).unwrap();
    let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
    let loaded = Login::load(&path).unwrap().unwrap();
    assert_eq!(
        (loaded.actor(), loaded.root()),
        (saved.actor(), saved.root())
    );
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    let error = Login::load(&path).unwrap_err().to_string();
    assert!(error.contains("chmod 600"), "{error}");
    std::fs::remove_file(&path).unwrap();
    let chain = saved
        .identity()
        .1
        .cert
        .iter()
        .map(|der| der.to_vec())
        .collect();
    let reply = muster_proto::v1::CertificateReply {
        chain,
        ..Default::default()
    };
    saved.update(reply).unwrap();
    assert!(!path.exists());
}

#[test]
fn token_errors_name_the_problem_but_not_the_secret() {
    let token = JoinToken::generate([7; 32]).unwrap();
    let text = token.expose();
    let parsed: JoinToken = format!("\u{feff}{text}\r\n").parse().unwrap();
    assert_eq!((parsed.digest(), parsed.root()), (token.digest(), [7; 32]));
    let secret = text.split('.').nth(2).unwrap();
    let cases = [
        (
            text[..100].to_owned(),
            "is truncated: it has 100 characters",
        ),
        (text[1..].to_owned(), "does not start with"),
        (format!("{text}0"), "too long"),
        (text.replace(secret, &"0".repeat(32)), "wrong character"),
    ];
    for (input, expected) in cases {
        let error = input.parse::<JoinToken>().unwrap_err();
        assert!(
            error.contains(expected) && !error.contains(secret),
            "{error}"
        );
    }
    assert!(!format!("{token:?}").contains(secret));
}

#[test]
fn sealed_value_opens_only_with_its_key_and_context() {
    let key = SealingKey::new(&[1; 32]);
    let sealed = key.seal("a/TOKEN", b"value").unwrap();
    assert_eq!(key.open("a/TOKEN", &sealed).unwrap(), b"value");
    assert_ne!(key.seal("a/TOKEN", b"value").unwrap(), sealed);
    assert_eq!(key.open("b/TOKEN", &sealed), None);
    assert_eq!(key.open("a/TOKEN", &sealed[..5]), None);
    assert_eq!(SealingKey::new(&[2; 32]).open("a/TOKEN", &sealed), None);
}
