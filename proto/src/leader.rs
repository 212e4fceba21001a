//! Leader discovery for clients and workers. A follower rejects a call and includes the leader's
//! address if it knows it; the caller then follows that redirect or tries the next address. A
//! [`LeaderResolver`] chooses the address, and the caller handles sockets and delays.

use std::time::Duration;

use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::address;

/// The metadata key for the leader's address in a rejection. Its value is empty if the leader is
/// unknown.
const LEADER_KEY: &str = "muster-leader";

/// The request metadata key that allows a stale read.
pub const ALLOW_STALE_KEY: &str = "muster-stale";

/// The metadata key with which a coordinator that accepts a worker's bulk stream promises to
/// acknowledge its output. A worker refuses a coordinator without it.
pub const ACKNOWLEDGES_OUTPUT_KEY: &str = "muster-acknowledges-output";

/// Returns the status with which a follower rejects a call, including the leader's address if
/// known.
#[must_use]
pub fn not_leader(leader: Option<&str>) -> Status {
    let text = match leader {
        Some(leader) => format!("this coordinator is not the leader; the leader is {leader}"),
        None => {
            "there is no leader at the moment, as far as this coordinator knows; a majority of \
             coordinators must be able to reach each other"
                .to_owned()
        }
    };
    let mut status = Status::new(Code::Unavailable, text);
    if let Ok(leader) = leader.unwrap_or_default().parse() {
        status.metadata_mut().insert(LEADER_KEY, leader);
    }
    status
}

/// Whether a status is a rejection by a coordinator that is not the leader.
#[must_use]
pub fn is_not_leader(status: &Status) -> bool {
    status.metadata().contains_key(LEADER_KEY)
}

/// Returns the leader's address from a follower's rejection, if it has one.
#[must_use]
pub fn redirect_address(status: &Status) -> Option<String> {
    let leader = status.metadata().get(LEADER_KEY)?.to_str().ok()?;
    (!leader.is_empty()).then(|| leader.to_owned())
}

/// The initial timeout for an attempt on one of several coordinators. A coordinator that accepts
/// the connection but never responds must not consume the whole deadline before the other
/// coordinators are tried.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timing of the next attempt, which goes to [`LeaderResolver::current`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Retry {
    /// Retry immediately, because that address was reported as the leader.
    Immediately,
    /// Retry after a delay, because no leader is known yet.
    AfterDelay,
}

/// Chooses which coordinator to call, based on the responses so far. A redirect may lead to an
/// address that was not configured. If a call to that address fails, the resolver forgets it and
/// returns to the configured addresses.
#[derive(Clone, Debug)]
pub struct LeaderResolver {
    configured: Vec<String>,
    /// The index of the configured address to call if there is no redirect.
    index: usize,
    /// The leader's address from the latest redirect.
    redirect: Option<String>,
    /// The addresses that rejected a call since the last delay. They are not retried immediately.
    /// Otherwise two coordinators that redirect to each other would cause a busy loop.
    rejected_by: Vec<String>,
}

impl LeaderResolver {
    /// Creates a resolver that starts at the first address.
    ///
    /// # Errors
    /// Returns an error message if the list is empty or an address is invalid.
    pub fn new(configured: Vec<String>) -> Result<Self, String> {
        if configured.is_empty() {
            return Err("no coordinator address was specified".to_owned());
        }
        for address in &configured {
            address::endpoint(address)?;
        }
        Ok(Self {
            configured,
            index: 0,
            redirect: None,
            rejected_by: Vec::new(),
        })
    }

    /// Replaces the configured addresses, unless the list is empty. The current address stays the
    /// same until a call to it fails.
    pub fn set_addresses(&mut self, configured: Vec<String>) {
        if configured.is_empty() || configured == self.configured {
            return;
        }
        let current = self.current().to_owned();
        let index = configured.iter().position(|address| *address == current);
        self.index = index.unwrap_or(configured.len() - 1);
        self.redirect = index.is_none().then_some(current);
        self.configured = configured;
    }

    /// Returns the address to call next.
    #[must_use]
    pub fn current(&self) -> &str {
        self.redirect
            .as_ref()
            .unwrap_or(&self.configured[self.index])
    }

    /// Whether another coordinator is available if the current one does not respond.
    #[must_use]
    pub fn has_fallback(&self) -> bool {
        self.configured.len() > 1 || self.redirect.is_some()
    }

    /// Returns the endpoint for the current address.
    ///
    /// # Errors
    /// Returns an error if a coordinator redirected to an invalid address.
    pub fn endpoint(&self) -> Result<Endpoint, String> {
        if self.has_fallback() {
            address::failover_endpoint(self.current())
        } else {
            address::endpoint(self.current())
        }
    }

    /// Records that the call to the current coordinator failed with this status.
    pub fn record_error(&mut self, status: &Status) -> Retry {
        if is_not_leader(status) {
            self.record_rejection(redirect_address(status).as_deref())
        } else {
            self.record_failure()
        }
    }

    /// Records that the current coordinator is not the leader, with its redirect if there is one.
    pub fn record_rejection(&mut self, leader: Option<&str>) -> Retry {
        self.rejected_by.push(self.current().to_owned());
        let untried = leader.filter(|leader| !self.rejected_by.iter().any(|tried| tried == leader));
        let Some(leader) = untried else {
            return self.record_failure();
        };
        self.redirect = Some(leader.to_owned());
        Retry::Immediately
    }

    /// Records that the current coordinator is unreachable or unresponsive.
    pub fn record_failure(&mut self) -> Retry {
        let next = |index: usize| (index + 1) % self.configured.len();
        let mut index = next(self.index);
        // Skip this address: a redirect has just tried it.
        if self.configured[index] == self.current() {
            index = next(index);
        }
        self.index = index;
        self.redirect = None;
        self.rejected_by.clear();
        Retry::AfterDelay
    }

    /// Records that the current coordinator is the leader, and forgets earlier rejections.
    pub fn record_success(&mut self) {
        self.rejected_by.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolver(configured: &[&str]) -> LeaderResolver {
        LeaderResolver::new(configured.iter().map(ToString::to_string).collect()).unwrap()
    }

    #[test]
    fn failing_coordinators_are_tried_in_turn() {
        let mut resolver = resolver(&["a:1", "b:1", "c:1"]);
        let mut tried = Vec::new();
        for _ in 0..4 {
            tried.push(resolver.current().to_owned());
            assert_eq!(resolver.record_failure(), Retry::AfterDelay);
        }
        assert_eq!(tried, ["a:1", "b:1", "c:1", "a:1"]);
        assert_eq!(resolver.record_rejection(None), Retry::AfterDelay);
        assert_eq!(resolver.current(), "c:1");
    }

    #[test]
    fn redirect_is_followed_immediately_and_kept() {
        let mut resolver = resolver(&["a:1", "b:1", "c:1"]);
        assert_eq!(resolver.record_rejection(Some("c:1")), Retry::Immediately);
        assert_eq!(resolver.current(), "c:1");
        resolver.record_success();
        assert_eq!(resolver.current(), "c:1");
        assert_eq!(resolver.record_failure(), Retry::AfterDelay);
        assert_eq!(resolver.current(), "b:1");
    }

    #[test]
    fn redirect_to_unlisted_address_keeps_configured_ones() {
        let mut resolver = resolver(&["a:1", "b:1"]);
        assert_eq!(resolver.record_rejection(Some("x:1")), Retry::Immediately);
        assert_eq!(resolver.current(), "x:1");
        assert_eq!(resolver.record_failure(), Retry::AfterDelay);
        assert_eq!(resolver.current(), "b:1");
        assert_eq!(resolver.record_rejection(Some("x:1")), Retry::Immediately);
        assert_eq!(resolver.record_rejection(Some("y:1")), Retry::Immediately);
        assert_eq!(resolver.current(), "y:1");
        assert_eq!(resolver.record_rejection(None), Retry::AfterDelay);
        assert_eq!(resolver.current(), "a:1");
    }

    #[test]
    fn redirect_to_dead_leader_does_not_starve_other_addresses() {
        let mut resolver = resolver(&["a:1", "b:1", "c:1"]);
        let mut tried = Vec::new();
        for _ in 0..4 {
            tried.push(resolver.current().to_owned());
            assert_eq!(resolver.record_rejection(Some("b:1")), Retry::Immediately);
            assert_eq!(resolver.record_failure(), Retry::AfterDelay);
        }
        assert_eq!(tried, ["a:1", "c:1", "a:1", "c:1"]);
    }

    #[test]
    fn redirect_loop_moves_on_to_third_coordinator() {
        let mut resolver = resolver(&["a:1", "b:1", "c:1"]);
        assert_eq!(resolver.record_rejection(Some("b:1")), Retry::Immediately);
        assert_eq!(resolver.record_rejection(Some("a:1")), Retry::AfterDelay);
        assert_eq!(resolver.current(), "c:1");
    }

    #[test]
    fn new_addresses_are_tried_once_the_current_one_fails() {
        let mut resolver = resolver(&["a:1"]);
        for (addresses, current, next) in [
            (["a:1", "b:1"], "a:1", "b:1"),
            (["c:1", "d:1"], "b:1", "c:1"),
        ] {
            resolver.set_addresses(addresses.map(str::to_owned).to_vec());
            assert_eq!(resolver.current(), current);
            assert_eq!(resolver.record_failure(), Retry::AfterDelay);
            assert_eq!(resolver.current(), next);
        }
    }

    #[test]
    fn self_redirect_is_retried_after_a_delay() {
        let mut resolver = resolver(&["a:1"]);
        assert_eq!(resolver.record_rejection(Some("a:1")), Retry::AfterDelay);
        assert_eq!(resolver.current(), "a:1");
    }

    #[test]
    fn redirect_to_earlier_address_is_followed_after_a_delay_has_passed() {
        let mut resolver = resolver(&["a:1", "b:1"]);
        assert_eq!(resolver.record_rejection(None), Retry::AfterDelay);
        assert_eq!(resolver.current(), "b:1");
        assert_eq!(resolver.record_rejection(Some("a:1")), Retry::Immediately);
        resolver.record_success();
        assert_eq!(resolver.record_rejection(Some("b:1")), Retry::Immediately);
    }

    #[test]
    fn status_distinguishes_redirect_from_failure() {
        let mut resolver = resolver(&["a:1", "b:1", "c:1"]);
        assert_eq!(
            resolver.record_error(&not_leader(Some("c:1"))),
            Retry::Immediately
        );
        assert_eq!(resolver.current(), "c:1");
        assert_eq!(
            resolver.record_error(&Status::unavailable("shutting down")),
            Retry::AfterDelay
        );
        assert_eq!(resolver.current(), "b:1");
    }

    #[test]
    fn has_fallback_with_several_addresses_or_a_redirect() {
        assert!(resolver(&["a:1", "b:1"]).has_fallback());
        let mut resolver = resolver(&["a:1"]);
        assert!(!resolver.has_fallback());
        let _ = resolver.record_rejection(Some("no address"));
        assert!(resolver.has_fallback() && resolver.endpoint().is_err());
    }

    #[test]
    fn resolver_rejects_empty_list_and_invalid_address() {
        assert!(LeaderResolver::new(Vec::new()).is_err());
        let reason = LeaderResolver::new(vec!["a:1".to_owned(), "b".to_owned()]).unwrap_err();
        assert!(reason.starts_with("b: missing port"), "{reason}");
    }

    #[test]
    fn rejection_carries_the_leader_address() {
        let with_leader = not_leader(Some("10.0.0.2:4600"));
        assert!(is_not_leader(&with_leader) && with_leader.code() == Code::Unavailable);
        assert_eq!(
            redirect_address(&with_leader).as_deref(),
            Some("10.0.0.2:4600")
        );
        let without_leader = not_leader(None);
        assert!(is_not_leader(&without_leader));
        assert_eq!(redirect_address(&without_leader), None);
        assert!(!is_not_leader(&Status::unavailable("shutting down")));
    }
}
