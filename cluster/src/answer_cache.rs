//! A cache of the answers to client requests. A request that is retried after a lost reply or a
//! leader failover gets its original answer and is not applied twice.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use crate::answer::{Answer, Effect, Refusal};
use crate::ids::RequestId;

/// The cache keeps at least `MIN_ANSWERS` answers, even expired ones, and at most `MAX_ANSWERS`.
const MIN_ANSWERS: usize = 4096;
const MAX_ANSWERS: usize = 1 << 16;

/// The time for which an answer is kept, measured by log timestamps. Clients stop retrying much
/// sooner.
const RETENTION_MS: u64 = 120_000;

/// A cached answer. A refusal is stored as its message.
pub type CachedAnswer = Result<Effect, String>;

/// The cached answers, oldest first.
#[derive(Clone, Debug, Default)]
pub struct AnswerCache {
    answers: VecDeque<(u64, RequestId, CachedAnswer)>,
    /// The number of evicted answers, all of which are older than the front of `answers`.
    num_evicted: u64,
    /// The position of each answer, counted from the first answer ever cached. The key is the
    /// request id as an integer, because ids are random and integers compare quickly.
    positions: BTreeMap<u128, u64>,
}

impl AnswerCache {
    /// Returns the cached answer to a request, if any.
    #[must_use]
    pub fn answer_to(&self, request: RequestId) -> Option<Answer> {
        let position = self.positions.get(&request_key(request))? - self.num_evicted;
        let (_, _, answer) = self.answers.get(usize::try_from(position).ok()?)?;
        Some(answer.clone().map_err(Refusal::AlreadyRefused))
    }

    /// Caches the answer to a log entry with the given timestamp, and evicts expired answers.
    pub fn insert(&mut self, request: RequestId, answer: &Answer, stamp_ms: u64) {
        let answer = answer.clone().map_err(|refusal| refusal.to_string());
        self.restore(stamp_ms, request, answer);
        while let Some((stamp, oldest, _)) = self.answers.front()
            && self.answers.len() > MIN_ANSWERS
            && (self.answers.len() > MAX_ANSWERS || stamp.saturating_add(RETENTION_MS) < stamp_ms)
        {
            self.positions.remove(&request_key(*oldest));
            self.answers.pop_front();
            self.num_evicted += 1;
        }
    }

    /// Appends an answer without evicting any, as when restoring a snapshot.
    pub fn restore(&mut self, stamp_ms: u64, request: RequestId, answer: CachedAnswer) {
        let position = self.num_evicted + self.answers.len() as u64;
        match self.positions.entry(request_key(request)) {
            Entry::Vacant(vacant) => {
                vacant.insert(position);
                self.answers.push_back((stamp_ms, request, answer));
            }
            Entry::Occupied(_) => {}
        }
    }

    /// Iterates over the answers, oldest first, each with the timestamp of its log entry.
    pub fn iter(&self) -> impl Iterator<Item = (u64, RequestId, &CachedAnswer)> {
        let answers = self.answers.iter();
        answers.map(|(stamp, request, answer)| (*stamp, *request, answer))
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
    fn old_answer_is_evicted_once_enough_newer_ones_exist() {
        let mut cache = AnswerCache::default();
        let refusal = Refusal::UnknownJob("a".to_owned());
        cache.insert(request(0), &Err(refusal.clone()), 0);
        let cached = cache.answer_to(request(0)).unwrap().unwrap_err();
        assert_eq!(cached.to_string(), refusal.to_string());
        for number in 1..=MIN_ANSWERS as u64 {
            cache.insert(request(number), &Ok(Effect::Registered), RETENTION_MS);
        }
        assert!(
            cache.answer_to(request(0)).is_some(),
            "the answer has not expired yet"
        );
        cache.insert(request(9999), &Ok(Effect::Registered), RETENTION_MS + 1);
        assert!(cache.answer_to(request(0)).is_none());
        assert_eq!(cache.answer_to(request(1)), Some(Ok(Effect::Registered)));
        assert_eq!(cache.iter().count(), cache.positions.len());
    }

    #[test]
    fn oldest_answer_is_evicted_when_the_cache_is_full() {
        let mut cache = AnswerCache::default();
        for number in 0..=MAX_ANSWERS as u64 {
            cache.insert(request(number), &Ok(Effect::Registered), 0);
        }
        assert_eq!(cache.answer_to(request(0)), None);
        assert_eq!(cache.answer_to(request(1)), Some(Ok(Effect::Registered)));
        assert_eq!(cache.iter().count(), MAX_ANSWERS);
    }
}
