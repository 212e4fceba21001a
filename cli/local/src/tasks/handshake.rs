//! The handshake with which two tasks (`muster` processes) of a run authenticate each other, and
//! start to encrypt their connection.
//!
//! ```text
//! other task                                       first task
//!     |-- Greeting: the run's name, a one-time key ---->|
//!     |<- Challenge: a one-time key, a key file's id ---|
//!     |-- Proof: the kind of secret, a sealed message ->|
//!     |<- a sealed message, or a Refusal ---------------|
//! ```
//!
//! The first task sends nothing that depends on the secret to a peer that has not proved it.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use muster_runs::failure::Failure;
use muster_runs::notice::{self, WarningKind};
use muster_security::{KeyExchange, Session, SharedSecret};
use serde::{Deserialize, Serialize};

use super::connection::Connection;
use super::key_files::KeyFiles;
use crate::identity::TOKEN_ENV_VAR;

/// The length below which a token gets a warning.
const MIN_TOKEN_LEN: usize = 16;

/// The remedy for a run whose tasks cannot authenticate each other.
const SET_TOKEN_HINT: &str = "set MUSTER_TOKEN to the same secret on every node, such as the output of `openssl rand -hex 16`";

/// The means by which the tasks of a run recognize each other.
#[derive(Debug)]
pub(super) enum Trust {
    /// Any peer is accepted, because of `--insecure`.
    Anyone,
    /// The peer must have the same `MUSTER_TOKEN`.
    Token(SharedSecret),
    /// The peer reads a key that the first task has written to a private file.
    Files(KeyFiles),
}

/// The reason why two tasks do not accept each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Refusal {
    WrongToken,
    MissingToken,
    UnexpectedToken,
    MissingKeyFile,
    InsecureFirst,
}

impl Refusal {
    /// Describes the problem. `node` refers to the node that tried to join.
    pub(super) fn describe(self, node: &str) -> String {
        let problem = match self {
            Self::WrongToken => format!("MUSTER_TOKEN differs between {node} and the first node"),
            Self::MissingToken => {
                format!("MUSTER_TOKEN is set on the first node, but not on {node}")
            }
            Self::UnexpectedToken => {
                format!("MUSTER_TOKEN is set on {node}, but not on the first node")
            }
            Self::MissingKeyFile => {
                format!(
                    "{node} shares no state or home directory with the first node, or only it has --insecure"
                )
            }
            Self::InsecureFirst => format!("the first node has --insecure, but {node} does not"),
        };
        format!("{problem}; {SET_TOKEN_HINT}")
    }
}

#[derive(Serialize, Deserialize)]
struct Greeting {
    run: String,
    key: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Challenge {
    key: Vec<u8>,
    key_file: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Proof {
    secret: SecretKind,
    sealed: String,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum SecretKind {
    Nothing,
    Token,
    KeyFile,
}

/// The result of a completed handshake.
pub(super) type Verdict = Result<(), Refusal>;

impl Trust {
    /// Returns the trust in `MUSTER_TOKEN` if it is set. Otherwise the key is in one of `folders`,
    /// or in the home directory. `warns` enables the warnings about a weak choice.
    pub(super) fn choose(
        folders: Vec<PathBuf>,
        is_insecure: bool,
        warns: bool,
    ) -> Result<Self, Failure> {
        if let Some(trust) = Self::from_env(warns) {
            return Ok(trust);
        }
        if !is_insecure {
            return KeyFiles::with_home(folders).map(Self::Files);
        }
        if warns {
            notice::warn(
                WarningKind::Accepted,
                "anyone who can reach this run's ports can join it as a node (--insecure)",
            );
        }
        Ok(Self::Anyone)
    }

    /// Writes the first task's key files, if the run uses any, and returns them.
    pub(super) fn publish(&self) -> Option<KeyFiles> {
        let Self::Files(files) = self else {
            return None;
        };
        files.write();
        Some(files.clone())
    }

    fn from_env(warns: bool) -> Option<Self> {
        let token = std::env::var_os(TOKEN_ENV_VAR)?;
        // A token from a file or a secret store often ends with a line break.
        let token = Some(token.as_bytes().trim_ascii()).filter(|token| !token.is_empty())?;
        if warns && token.len() < MIN_TOKEN_LEN {
            notice::warn(
                WarningKind::Service,
                &format!(
                    "{TOKEN_ENV_VAR} is short enough to be guessed; use at least \
                 {MIN_TOKEN_LEN} random characters"
                ),
            );
        }
        Some(Self::Token(SharedSecret::stretch(token)))
    }

    /// Performs the handshake with the first task of the run with this name.
    pub(super) async fn greet(&self, run: &str, first: &mut Connection) -> io::Result<Verdict> {
        let exchange = KeyExchange::new().map_err(io::Error::other)?;
        let greeting = Greeting {
            run: run.to_owned(),
            key: exchange.public().to_vec(),
        };
        first.send(&greeting).await?;
        let challenge: Challenge = first.receive().await?;
        let (kind, secret) = match self {
            Self::Anyone => (SecretKind::Nothing, None),
            Self::Token(secret) => (SecretKind::Token, Some(secret.clone())),
            Self::Files(files) => match files.first_key(challenge.key_file) {
                Some(secret) => (SecretKind::KeyFile, Some(secret)),
                // The first task then reports the refusal too.
                None => (SecretKind::Nothing, None),
            },
        };
        let session = exchange.finish(&challenge.key, secret.as_ref(), run);
        let mut session = session.ok_or(io::ErrorKind::InvalidData)?;
        let proof = Proof {
            secret: kind,
            sealed: seal_proof(&mut session)?,
        };
        first.send(&proof).await?;
        let sealed = match first.receive::<Result<String, Refusal>>().await? {
            Ok(sealed) => sealed,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let opened = session.open(sealed.as_bytes());
        opened.ok_or(io::ErrorKind::InvalidData)?;
        if secret.is_none() && !matches!(self, Self::Anyone) {
            return Ok(Err(Refusal::InsecureFirst));
        }
        first.encrypt(session);
        Ok(Ok(()))
    }

    /// Performs the first task's side of the handshake.
    pub(super) async fn answer(&self, run: &str, peer: &mut Connection) -> io::Result<Verdict> {
        let greeting: Greeting = peer.receive().await?;
        if greeting.run != run {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let exchange = KeyExchange::new().map_err(io::Error::other)?;
        let challenge = Challenge {
            key: exchange.public().to_vec(),
            key_file: match self {
                Self::Files(files) => Some(files.id),
                Self::Anyone | Self::Token(_) => None,
            },
        };
        peer.send(&challenge).await?;
        let proof: Proof = peer.receive().await?;
        let refusal = match self.secret_for(proof.secret) {
            Ok(secret) => {
                let session = exchange.finish(&greeting.key, secret.as_ref(), run);
                let mut session = session.ok_or(io::ErrorKind::InvalidData)?;
                if session.open(proof.sealed.as_bytes()).is_some() {
                    let reply: Result<String, Refusal> = Ok(seal_proof(&mut session)?);
                    peer.send(&reply).await?;
                    peer.encrypt(session);
                    return Ok(Ok(()));
                }
                match proof.secret {
                    SecretKind::Token => Refusal::WrongToken,
                    SecretKind::KeyFile => Refusal::MissingKeyFile,
                    SecretKind::Nothing => return Err(io::ErrorKind::InvalidData.into()),
                }
            }
            Err(refusal) => refusal,
        };
        peer.send(&Err::<String, _>(refusal)).await?;
        Ok(Err(refusal))
    }

    /// Returns the secret that a peer must prove if it claims to have one of this kind.
    fn secret_for(&self, kind: SecretKind) -> Result<Option<SharedSecret>, Refusal> {
        match (self, kind) {
            (Self::Token(secret), SecretKind::Token) => Ok(Some(secret.clone())),
            (Self::Token(_), _) => Err(Refusal::MissingToken),
            (_, SecretKind::Token) => Err(Refusal::UnexpectedToken),
            (Self::Files(files), SecretKind::KeyFile) => Ok(Some(files.secret())),
            (Self::Anyone, SecretKind::Nothing) => Ok(None),
            _ => Err(Refusal::MissingKeyFile),
        }
    }
}

fn seal_proof(session: &mut Session) -> io::Result<String> {
    session.seal(b"").map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Returns the verdicts of the first task and of the other one, or `None` for a broken
    /// handshake.
    async fn verdicts(first: &Trust, other: &Trust) -> [Option<Verdict>; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await;
        let near = near.unwrap();
        let far = listener.accept().await.unwrap().0;
        let answer = async { first.answer("7.0", &mut Connection::new(far)).await.ok() };
        let greet = async { other.greet("7.0", &mut Connection::new(near)).await.ok() };
        tokio::join!(answer, greet).into()
    }

    #[tokio::test]
    async fn both_sides_learn_how_their_tokens_differ() {
        let token = |byte| Trust::Token(SharedSecret::from_random([byte; 32]));
        for (first, other, verdict) in [
            (token(1), token(1), Ok(())),
            (token(1), token(2), Err(Refusal::WrongToken)),
            (token(1), Trust::Anyone, Err(Refusal::MissingToken)),
            (Trust::Anyone, token(1), Err(Refusal::UnexpectedToken)),
            (Trust::Anyone, Trust::Anyone, Ok(())),
        ] {
            assert_eq!(verdicts(&first, &other).await, [Some(verdict); 2]);
        }
    }

    #[tokio::test]
    async fn key_file_is_required_of_both_sides() {
        let [here, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let trust = |folder: &Path| Trust::Files(KeyFiles::new(vec![folder.to_owned()]).unwrap());
        let first = trust(here.path());
        first.publish();
        let other = trust(here.path());
        assert_eq!(verdicts(&first, &other).await, [Some(Ok(())); 2]);
        let refused = [Some(Err(Refusal::MissingKeyFile)); 2];
        assert_eq!(verdicts(&first, &trust(elsewhere.path())).await, refused);
        assert_eq!(verdicts(&first, &Trust::Anyone).await, refused);
        let [_, verdict] = verdicts(&Trust::Anyone, &other).await;
        assert_eq!(verdict, Some(Err(Refusal::InsecureFirst)));

        let restarted = trust(here.path());
        restarted.publish();
        assert_eq!(verdicts(&restarted, &other).await, [Some(Ok(())); 2]);
    }
}
