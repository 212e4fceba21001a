//! A cache of the responses to client requests. A request that is retried after a lost reply or a
//! leader failover gets its original response and is not applied twice.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use crate::ids::RequestId;
use crate::response::{CommandResult, Effect, Refusal};

/// The cache keeps at least `MIN_RESPONSES` responses, even expired ones, and at most
/// `MAX_RESPONSES`.
const MIN_RESPONSES: usize = 4096;
const MAX_RESPONSES: usize = 1 << 16;

/// The time for which a response is kept, measured by log timestamps. Clients stop retrying much
/// sooner.
const RETENTION_MS: u64 = 120_000;

/// A cached response. A refusal is stored as its message.
pub type CachedResponse = Result<Effect, String>;

/// The cached responses, oldest first.
#[derive(Clone, Debug, Default)]
pub struct ResponseCache {
    responses: VecDeque<(u64, RequestId, CachedResponse)>,
    /// The number of evicted responses, all of which are older than the front of `responses`.
    num_evicted: u64,
    /// The position of each response, counted from the first response ever cached. The key is the
    /// request id as an integer, because ids are random and integers compare quickly.
    positions: BTreeMap<u128, u64>,
}

impl ResponseCache {
    /// Returns the cached response to a request, if any.
    #[must_use]
    pub fn response_to(&self, request: RequestId) -> Option<CommandResult> {
        let position = self.positions.get(&request_key(request))? - self.num_evicted;
        let (_, _, response) = self.responses.get(usize::try_from(position).ok()?)?;
        Some(response.clone().map_err(Refusal::AlreadyRefused))
    }

    /// Caches the response to a log entry with the given timestamp, and evicts expired responses.
    pub fn insert(&mut self, request: RequestId, response: &CommandResult, stamp_ms: u64) {
        let response = response.clone().map_err(|refusal| refusal.to_string());
        self.restore(stamp_ms, request, response);
        while let Some((stamp, oldest, _)) = self.responses.front()
            && self.responses.len() > MIN_RESPONSES
            && (self.responses.len() > MAX_RESPONSES
                || stamp.saturating_add(RETENTION_MS) < stamp_ms)
        {
            self.positions.remove(&request_key(*oldest));
            self.responses.pop_front();
            self.num_evicted += 1;
        }
    }

    /// Appends a response without evicting any, as when restoring a snapshot.
    pub fn restore(&mut self, stamp_ms: u64, request: RequestId, response: CachedResponse) {
        let position = self.num_evicted + self.responses.len() as u64;
        match self.positions.entry(request_key(request)) {
            Entry::Vacant(vacant) => {
                vacant.insert(position);
                self.responses.push_back((stamp_ms, request, response));
            }
            Entry::Occupied(_) => {}
        }
    }

    /// Iterates over the responses, oldest first, each with the timestamp of its log entry.
    pub fn iter(&self) -> impl Iterator<Item = (u64, RequestId, &CachedResponse)> {
        let responses = self.responses.iter();
        responses.map(|(stamp, request, response)| (*stamp, *request, response))
    }
}

fn request_key(request: RequestId) -> u128 {
    u128::from_le_bytes(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(number: u64) -> RequestId {
        u128::from(number).to_le_bytes()
    }

    #[test]
    fn old_response_is_evicted_once_enough_newer_ones_exist() {
        let mut cache = ResponseCache::default();
        let refusal = Refusal::UnknownJob("a".to_owned());
        cache.insert(request(0), &Err(refusal.clone()), 0);
        let cached = cache.response_to(request(0)).unwrap().unwrap_err();
        assert_eq!(cached.to_string(), refusal.to_string());
        for number in 1..=MIN_RESPONSES as u64 {
            cache.insert(request(number), &Ok(Effect::Registered), RETENTION_MS);
        }
        assert!(
            cache.response_to(request(0)).is_some(),
            "the response has not expired yet"
        );
        cache.insert(request(9999), &Ok(Effect::Registered), RETENTION_MS + 1);
        assert!(cache.response_to(request(0)).is_none());
        assert_eq!(cache.response_to(request(1)), Some(Ok(Effect::Registered)));
        assert_eq!(cache.iter().count(), cache.positions.len());
    }

    #[test]
    fn oldest_response_is_evicted_when_the_cache_is_full() {
        let mut cache = ResponseCache::default();
        for number in 0..=MAX_RESPONSES as u64 {
            cache.insert(request(number), &Ok(Effect::Registered), 0);
        }
        assert_eq!(cache.response_to(request(0)), None);
        assert_eq!(cache.response_to(request(1)), Some(Ok(Effect::Registered)));
        assert_eq!(cache.iter().count(), MAX_RESPONSES);
    }
}
