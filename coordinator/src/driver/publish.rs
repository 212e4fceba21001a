//! Publishes the parts of the state that the services read without calling the driver.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_cluster::access::LoginLifetime;
use muster_security::Digest;

use super::Driver;
use crate::driver_handle::{AccessView, Leadership};
use crate::system::wall_ms;

impl Driver {
    /// Notifies the services if the credentials or the members of a secure cluster have changed.
    pub(super) fn publish_access(&self) {
        let Some(keyring) = &self.components.keyring else {
            return;
        };
        let coordinator = &self.components.coordinator;
        (self.wall_ms).store(coordinator.wall_ms(self.now()), Ordering::Relaxed);
        let access = &coordinator.state().access;
        let members = coordinator.members();
        let login_lifetime = LoginLifetime(coordinator.state().policy.login_lifetime_ms);
        let has_changed = self.access.send_if_modified(|view| {
            // The view shares the state's copy, so any change replaces that copy.
            let has_changed = !Arc::ptr_eq(&view.access, access)
                || view.members != *members
                || view.login_lifetime != login_lifetime;
            if has_changed {
                if let Some(root) = access.active_root() {
                    keyring.set_active_root(*root);
                }
                let access = Arc::clone(access);
                let members = members.clone();
                *view = Arc::new(AccessView {
                    access,
                    members,
                    login_lifetime,
                });
            }
            has_changed
        });
        if has_changed {
            let revoked = access
                .credentials()
                .filter(|entry| entry.revoked_ms.is_some());
            let revoked: Vec<Digest> = revoked.map(|entry| entry.key).collect();
            self.revoked
                .send_if_modified(|published| std::mem::replace(published, revoked) != *published);
        }
    }

    /// Notifies the services if leadership has changed.
    pub(super) fn publish_leadership(&mut self) {
        let coordinator = &self.components.coordinator;
        let is_leader = coordinator.is_leader();
        let remote_leader = coordinator.leader();
        let remote_leader = remote_leader.filter(|leader| *leader != coordinator.options().id);
        let leader_address =
            remote_leader.and_then(|leader| self.components.peers.member_address(leader));
        let epoch = self.epoch;
        self.leadership.send_if_modified(|published| {
            let current = Leadership {
                is_leader,
                epoch,
                leader_address,
            };
            let has_changed = *published != current;
            *published = current;
            has_changed
        });
        let leader = self.components.coordinator.leader();
        let term = self.components.coordinator.term();
        if self.last_leader_change.update(leader, term, wall_ms()) {
            tracing::info!("{}", self.last_leader_change.reason);
        }
    }
}
