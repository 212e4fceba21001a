//! An encrypted session between two peers that share a secret instead of certificates, such as the
//! launchers of one run.
//!
//! The peers exchange one-time X25519 keys, and derive one key per direction from the result and
//! the secret. A message that decrypts therefore proves that its sender has the secret. A recording
//! of the session cannot be decrypted later, and does not help to guess the secret. The first peer
//! to send a message lets the other one test guesses offline, so the server must wait for the
//! client's.

use std::fmt;
use std::num::NonZero;

use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::rand::SystemRandom;
use ring::{hmac, pbkdf2};

use crate::error::Error;
use crate::sealing::SealingKey;

/// Separates the keys of this protocol from all other uses of a secret.
const PROTOCOL: &[u8] = b"muster session 1";

const PBKDF2_ITERATIONS: NonZero<u32> = NonZero::new(100_000).expect("the number is not zero");

/// A secret that both peers know.
#[derive(Clone)]
pub struct SharedSecret([u8; 32]);

impl SharedSecret {
    /// Derives a secret from text that a person may have chosen. This is slow on purpose.
    #[must_use]
    pub fn stretch(text: &[u8]) -> Self {
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        let mut key = [0; 32];
        pbkdf2::derive(algorithm, PBKDF2_ITERATIONS, PROTOCOL, text, &mut key);
        Self(key)
    }

    /// Creates a secret from random bytes.
    #[must_use]
    pub fn from_random(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl fmt::Debug for SharedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedSecret").finish_non_exhaustive()
    }
}

/// One peer's half of a key exchange.
#[derive(Debug)]
pub struct KeyExchange {
    private: EphemeralPrivateKey,
    public: Vec<u8>,
}

impl KeyExchange {
    /// Generates a one-time key.
    ///
    /// # Errors
    /// Returns an error if the random source is unavailable.
    pub fn new() -> Result<Self, Error> {
        let failed = |_| Error::Invalid("cannot generate a key".to_owned());
        let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new());
        let private = private.map_err(failed)?;
        let public = private.compute_public_key().map_err(failed)?;
        let public = public.as_ref().to_vec();
        Ok(Self { private, public })
    }

    /// Returns the key to send to the peer.
    #[must_use]
    pub fn public(&self) -> &[u8] {
        &self.public
    }

    /// Starts a session, or returns `None` if the peer's key is invalid. The peer must pass the
    /// same `secret` and `context`. Without a secret, the session is encrypted but not
    /// authenticated.
    #[must_use]
    pub fn finish(
        self,
        peer: &[u8],
        secret: Option<&SharedSecret>,
        context: &str,
    ) -> Option<Session> {
        // With equal keys, a peer could send this side's own messages back to it.
        if peer == self.public {
            return None;
        }
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &secret.map_or([0; 32], |key| key.0));
        let own = &self.public[..];
        let start = |shared: &[u8]| {
            let derive = |from: &[u8], to: &[u8]| {
                let input = [PROTOCOL, shared, from, to, context.as_bytes()].concat();
                let mut key = [0; 32];
                key.copy_from_slice(hmac::sign(&secret, &input).as_ref());
                SealingKey::new(&key)
            };
            Session {
                send_key: derive(own, peer),
                receive_key: derive(peer, own),
                num_sent: 0,
                num_received: 0,
            }
        };
        agree_ephemeral(self.private, &UnparsedPublicKey::new(&X25519, peer), start).ok()
    }
}

/// The keys of a session. Each message can be decrypted only by the peer, once, and in order.
#[derive(Debug)]
pub struct Session {
    send_key: SealingKey,
    receive_key: SealingKey,
    num_sent: u64,
    num_received: u64,
}

impl Session {
    /// Encrypts the next message, and returns it as hex digits.
    ///
    /// # Errors
    /// Returns an error if the random source is unavailable.
    pub fn seal(&mut self, message: &[u8]) -> Result<String, Error> {
        let sealed = self.send_key.seal(&self.num_sent.to_string(), message)?;
        self.num_sent += 1;
        Ok(hex::encode(sealed))
    }

    /// Decrypts the peer's next message. Returns `None` for anything else.
    pub fn open(&mut self, sealed: &[u8]) -> Option<Vec<u8>> {
        let number = self.num_received.to_string();
        let sealed = hex::decode(sealed).ok()?;
        let message = self.receive_key.open(&number, &sealed)?;
        self.num_received += 1;
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// Starts both sides of a session, each with a secret and a context.
    fn pair(near: (Option<u8>, &str), far: (Option<u8>, &str)) -> (Session, Session) {
        let finish = |own: KeyExchange, peer: &[u8], (secret, context): (Option<u8>, &str)| {
            let secret = secret.map(|byte| SharedSecret::from_random([byte; 32]));
            own.finish(peer, secret.as_ref(), context).unwrap()
        };
        let [a, b] = [(); 2].map(|()| KeyExchange::new().unwrap());
        let a_key = a.public().to_vec();
        let b_key = b.public().to_vec();
        (finish(a, &b_key, near), finish(b, &a_key, far))
    }

    #[test]
    fn peers_need_the_same_secret_and_context() {
        let agrees = |far| {
            let (mut near, mut far) = pair((Some(1), "a"), far);
            far.open(near.seal(b"x").unwrap().as_bytes()).is_some()
        };
        let others = [(Some(1), "a"), (Some(2), "a"), (None, "a"), (Some(1), "b")];
        assert_eq!(others.map(agrees), [true, false, false, false]);
    }

    #[test]
    fn messages_cannot_be_reordered_repeated_or_reflected() {
        let side = (Some(1), "");
        let (mut near, mut far) = pair(side, side);
        let [first, second] = [b"1", b"2"].map(|text| near.seal(text).unwrap().into_bytes());
        assert_eq!(near.open(&first), None);
        assert_eq!(pair(side, side).1.open(&first), None);
        assert_eq!(far.open(&second), None);
        assert_eq!(far.open(&first).unwrap(), b"1");
        assert_eq!(far.open(&first), None);
        assert_eq!(far.open(&second).unwrap(), b"2");
    }

    #[test]
    fn own_key_and_zero_key_are_rejected() {
        let exchange = KeyExchange::new().unwrap();
        let own = exchange.public().to_vec();
        assert!(exchange.finish(&own, None, "").is_none());
        let exchange = KeyExchange::new().unwrap();
        assert!(exchange.finish(&[0; 32], None, "").is_none());
    }

    proptest! {
        #[test]
        fn damaged_message_never_yields_other_text(at: Index, byte: u8, junk: Vec<u8>) {
            let (mut near, mut far) = pair((Some(1), ""), (Some(1), ""));
            prop_assert_eq!(far.open(&junk), None);
            let mut sealed = near.seal(b"text").unwrap().into_bytes();
            *at.get_mut(&mut sealed) = byte;
            prop_assert!(far.open(&sealed).is_none_or(|text| text == b"text"));
        }

        #[test]
        fn key_of_another_length_is_rejected(key in prop::collection::vec(any::<u8>(), 0..64)) {
            let session = KeyExchange::new().unwrap().finish(&key, None, "");
            prop_assert!(session.is_none() || key.len() == 32);
        }
    }
}
