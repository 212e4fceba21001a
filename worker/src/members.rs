//! The coordinators' addresses that a worker has learned. They are stored in its state directory, so
//! that it finds the group while the members that `--join` names are down.
//!
//! An address is not an identity. The `--join` addresses decide which cluster the worker belongs
//! to, and a learned address is only another way to reach the cluster that they last led to.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use muster_proto::{address, v1};
use serde_json::{Value, json};

/// The file in the state directory that holds the cluster's id and addresses, as JSON.
const MEMBERS_FILE: &str = "coordinators";

/// The configured and learned addresses of the coordinators.
#[derive(Debug)]
pub(crate) struct Members {
    configured: Vec<String>,
    /// The file, which is locked while it is written.
    file: Mutex<PathBuf>,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The id of the cluster that `learned` belongs to, in hex.
    cluster_id: String,
    learned: Vec<String>,
    /// The address at which the worker was last welcomed.
    leader: Option<String>,
}

impl Members {
    /// Reads the stored addresses. They are ignored if none of them is configured any more, because
    /// the worker is then being moved to another cluster.
    pub(crate) fn load(configured: Vec<String>, state_folder: &Path) -> Arc<Self> {
        let file = state_folder.join(MEMBERS_FILE);
        let bytes = std::fs::read(&file).unwrap_or_default();
        let stored: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let addresses = stored["addresses"].as_array().into_iter().flatten();
        let addresses: Vec<&str> = addresses.filter_map(Value::as_str).collect();
        let mut known = Known::default();
        if let Some(id) = stored["cluster_id"].as_str()
            && (configured.iter()).any(|address| addresses.contains(&address.as_str()))
        {
            id.clone_into(&mut known.cluster_id);
            known.learned = usable(addresses, &configured);
        }
        Arc::new(Self {
            configured,
            file: Mutex::new(file),
            known: Mutex::new(known),
        })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether `--join` names this address.
    pub(crate) fn is_configured(&self, address: &str) -> bool {
        self.configured.iter().any(|known| known == address)
    }

    /// Returns the addresses at which to look for the leader, starting with the configured ones.
    pub(crate) fn candidates(&self) -> Vec<String> {
        [&self.configured[..], &self.known().learned].concat()
    }

    /// Returns the addresses for calls that cannot check which cluster answers.
    pub(crate) fn verified(&self) -> Vec<String> {
        let leader = self.known().leader.clone();
        let leader = leader.filter(|leader| !self.is_configured(leader));
        self.configured.iter().cloned().chain(leader).collect()
    }

    /// Learns the members from the welcome of `leader`, to which the address `origin` has led.
    ///
    /// # Errors
    /// Returns the reason if `origin` was learned, and now belongs to another cluster.
    pub(crate) fn learn(
        self: &Arc<Self>,
        welcome: &v1::Welcome,
        origin: &str,
        leader: &str,
    ) -> Result<(), String> {
        let mut known = self.known();
        let cluster_id = hex::encode(&welcome.cluster_id);
        if cluster_id != known.cluster_id && !self.is_configured(origin) {
            known.learned.retain(|address| address != origin);
            return Err("this former member's address now belongs to another cluster".to_owned());
        }
        known.leader = Some(leader.to_owned());
        let learned = match welcome.coordinators.len() {
            // The only member may know itself by another name, which is no alternative.
            1 if self.is_configured(leader) => Vec::new(),
            _ => usable(
                welcome.coordinators.iter().map(String::as_str),
                &self.configured,
            ),
        };
        let is_changed =
            learned != known.learned || cluster_id != known.cluster_id && !learned.is_empty();
        known.cluster_id = cluster_id;
        known.learned = learned;
        if is_changed {
            // A slow disk must not delay the directives that follow the welcome.
            let members = Arc::clone(self);
            crate::task::spawn_blocking(move || members.store());
        }
        Ok(())
    }

    fn store(&self) {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let line = {
            let known = self.known();
            let addresses = [&self.configured[..], &known.learned].concat();
            json!({ "cluster_id": known.cluster_id, "addresses": addresses })
        };
        if let Err(error) = muster_storage::durable::write(&file, format!("{line}\n").as_bytes()) {
            tracing::warn!("cannot write {}: {error}", file.display());
        }
    }
}

/// Returns the addresses that can be dialed and are not configured.
fn usable<'a>(addresses: impl IntoIterator<Item = &'a str>, configured: &[String]) -> Vec<String> {
    let is_usable = |candidate: &String| {
        let socket = candidate.parse::<SocketAddr>();
        !configured.contains(candidate)
            && address::endpoint(candidate).is_ok()
            && !socket.is_ok_and(|socket| socket.ip().is_unspecified())
    };
    let addresses = addresses.into_iter().map(str::to_owned);
    addresses.filter(is_usable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn welcome(cluster: u8, members: &[&str]) -> v1::Welcome {
        v1::Welcome {
            cluster_id: vec![cluster; 16],
            coordinators: members.iter().map(ToString::to_string).collect(),
            ..v1::Welcome::default()
        }
    }

    /// Returns a state directory whose worker has joined cluster 1 through `a:1`.
    fn joined() -> tempfile::TempDir {
        let state = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _guard = runtime.enter();
        let members = start(&state, "a:1");
        let group = welcome(1, &["a:1", "b:1", "0.0.0.0:1", "no port", "c:1"]);
        members.learn(&group, "a:1", "b:1").unwrap();
        members.store();
        state
    }

    fn start(state: &tempfile::TempDir, join: &str) -> Arc<Members> {
        Members::load(vec![join.to_owned()], state.path())
    }

    #[test]
    fn stored_members_are_used_unless_the_worker_is_pointed_elsewhere() {
        let state = joined();
        assert_eq!(start(&state, "a:1").candidates(), ["a:1", "b:1", "c:1"]);
        assert_eq!(start(&state, "c:1").candidates(), ["c:1", "a:1", "b:1"]);
        assert_eq!(start(&state, "x:1").candidates(), ["x:1"]);
        std::fs::write(state.path().join(MEMBERS_FILE), "{\"addr").unwrap();
        assert_eq!(start(&state, "a:1").candidates(), ["a:1"]);
    }

    #[test]
    fn only_a_configured_address_can_lead_to_another_cluster() {
        let state = joined();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _guard = runtime.enter();
        let members = start(&state, "a:1");
        let other = welcome(2, &["b:1", "y:1"]);
        assert!(members.learn(&other, "b:1", "y:1").is_err());
        assert_eq!(members.candidates(), ["a:1", "c:1"]);
        assert_eq!(members.verified(), ["a:1"]);

        let moved = welcome(1, &["c:1", "d:1"]);
        members.learn(&moved, "c:1", "d:1").unwrap();
        assert_eq!(members.candidates(), ["a:1", "c:1", "d:1"]);
        assert_eq!(members.verified(), ["a:1", "d:1"]);

        members.learn(&other, "a:1", "y:1").unwrap();
        assert_eq!(members.candidates(), ["a:1", "b:1", "y:1"]);
        members.learn(&welcome(3, &["z:1"]), "a:1", "a:1").unwrap();
        assert_eq!(members.candidates(), ["a:1"]);
    }
}
