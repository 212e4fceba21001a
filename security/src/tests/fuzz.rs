//! Mutation fuzzing of the parsers that read tokens, key files, certificates and handshakes. Each
//! case damages a valid input. `PROPTEST_CASES` sets the number of cases.

use std::sync::LazyLock;

use proptest::prelude::*;
use proptest::sample::Index;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::key::KeyFile;

#[derive(Clone, Debug)]
enum Edit {
    Replace(Index, u8),
    Insert(Index, u8),
    Remove(Index),
    Truncate(Index),
}

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    let byte = || prop_oneof![any::<u8>(), b'0'..=b'9', Just(b'.'), Just(0), Just(255)];
    let edit = prop_oneof![
        6 => (any::<Index>(), byte()).prop_map(|(at, byte)| Edit::Replace(at, byte)),
        1 => (any::<Index>(), byte()).prop_map(|(at, byte)| Edit::Insert(at, byte)),
        1 => any::<Index>().prop_map(Edit::Remove),
        1 => any::<Index>().prop_map(Edit::Truncate),
    ];
    prop::collection::vec(edit, 1..5)
}

fn damage(input: &[u8], edits: &[Edit]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for edit in edits {
        let len = bytes.len();
        match edit {
            _ if len == 0 => {}
            Edit::Replace(at, byte) => bytes[at.index(len)] = *byte,
            Edit::Insert(at, byte) => bytes.insert(at.index(len), *byte),
            Edit::Remove(at) => drop(bytes.remove(at.index(len))),
            Edit::Truncate(at) => bytes.truncate(at.index(len)),
        }
    }
    bytes
}

/// A coordinator, the chain and the file of a login, and a recorded `ClientHello`.
struct Fixture {
    keyring: Arc<Keyring>,
    chain: Vec<Vec<u8>>,
    file: Vec<u8>,
    hello: Vec<u8>,
}

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| {
    let (data, keyring) = founder();
    let path = data.path().join("login.pem");
    let login = login(&keyring).save_as(&path).unwrap();
    let (root, certified) = login.identity();
    let hello = block_on(async {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let mut hello = Vec::with_capacity(1 << 16);
        tokio::select! {
            _ = dial::handshake(near, root, None) => unreachable!("no server responds"),
            _ = far.read_buf(&mut hello) => hello,
        }
    });
    Fixture {
        keyring,
        chain: certified.cert.iter().map(|der| der.to_vec()).collect(),
        file: std::fs::read(path).unwrap(),
        hello,
    }
});

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

proptest! {
    #[test]
    fn damaged_token_never_yields_another_secret(edits in edits(), junk in ".{0,140}") {
        let token = JoinToken::generate([7; 32]).unwrap();
        let damaged = damage(token.expose().as_bytes(), &edits);
        if let Ok(parsed) = String::from_utf8_lossy(&damaged).parse::<JoinToken>() {
            prop_assert_eq!(parsed.digest(), token.digest());
        }
        let junk = format!("muster1.{junk}");
        prop_assert!(junk.parse::<JoinToken>().is_err());
    }

    #[test]
    fn damaged_key_file_never_yields_another_key(edits in edits()) {
        let parse = |bytes: &[u8]| KeyFile::parse(&String::from_utf8_lossy(bytes));
        if let Ok(parsed) = parse(&damage(&FIXTURE.file, &edits)) {
            prop_assert_eq!(parsed.key.id(), parse(&FIXTURE.file).unwrap().key.id());
        }
    }

    #[test]
    fn damaged_chain_is_never_trusted(which in any::<Index>(), edits in edits()) {
        let mut chain = FIXTURE.chain.clone();
        let certificate = which.get_mut(&mut chain);
        *certificate = damage(certificate, &edits);
        let is_intact = chain == FIXTURE.chain;
        let peer = PeerCertificate::verify(&Chain::new(chain).unwrap(), UnixTime::now());
        let is_trusted = peer.is_ok_and(|peer| FIXTURE.keyring.is_current(&peer.root));
        prop_assert_eq!(is_trusted, is_intact);
    }

    #[test]
    fn damaged_or_replayed_hello_never_completes_a_handshake(edits in edits()) {
        let hello = damage(&FIXTURE.hello, &edits);
        let acceptor = Acceptor::for_grpc(Arc::clone(&FIXTURE.keyring)).unwrap();
        let is_accepted = block_on(async {
            let (mut near, far) = tokio::io::duplex(1 << 16);
            near.write_all(&hello).await.unwrap();
            near.shutdown().await.unwrap();
            acceptor.accept(far).await.is_ok()
        });
        prop_assert!(!is_accepted);
    }
}
