//! The device time that each user has spent for each team. It is computed from the timestamps of
//! log entries, so it survives a leader change.

use std::collections::BTreeMap;

/// The usage of all users.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Usage {
    /// The accounts by user and team.
    pub accounts: BTreeMap<(String, String), Account>,
}

/// The usage of one user for one team.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Account {
    /// The time up to which `device_ms` and `recent_device_ms` are counted.
    pub updated_ms: u64,
    /// The total time for which the account's jobs have held devices.
    pub device_ms: u64,
    /// The same total, decayed with the policy's half-life.
    pub recent_device_ms: f64,
    /// The rank-seconds that finished jobs spent on steps that were kept.
    pub useful_s: f64,
    /// All rank-seconds of the finished jobs that report their steps.
    pub measured_s: f64,
    /// The number of devices that the account's jobs hold. Derived from the jobs, and not stored.
    pub num_devices: u64,
    /// The number of queued and running jobs. Derived from the jobs, and not stored.
    pub num_jobs: u64,
}

/// The current contribution of one open job to an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Charge {
    pub(crate) account: (String, String),
    pub(crate) num_devices: u64,
}

impl Account {
    /// Returns the account with its totals advanced to `now_ms`.
    #[must_use]
    pub fn at(self, now_ms: u64, half_life_ms: u64) -> Self {
        let elapsed_ms = now_ms.saturating_sub(self.updated_ms);
        let mean_life_ms = half_life_ms as f64 / std::f64::consts::LN_2;
        let decayed = -(-(elapsed_ms as f64) / mean_life_ms).exp_m1();
        let steady_state = self.num_devices as f64 * mean_life_ms;
        Self {
            updated_ms: self.updated_ms.max(now_ms),
            device_ms: (self.device_ms).saturating_add(elapsed_ms.saturating_mul(self.num_devices)),
            recent_device_ms: self.recent_device_ms * (1.0 - decayed) + steady_state * decayed,
            ..self
        }
    }
}

impl Usage {
    /// Returns the number of a user's jobs that are queued or running.
    #[must_use]
    pub fn num_jobs_of(&self, user: &str) -> u64 {
        let accounts = self.accounts_of(user);
        accounts.map(|(_, account)| account.num_jobs).sum()
    }

    /// Iterates over a user's accounts, each with its team.
    pub(crate) fn accounts_of(&self, user: &str) -> impl Iterator<Item = (&str, &Account)> {
        let accounts = self.accounts.range((user.to_owned(), String::new())..);
        let own = accounts.take_while(move |((owner, _), _)| owner == user);
        own.map(|((_, team), account)| (team.as_str(), account))
    }

    /// Starts charging a job. An existing account is charged from its last update.
    pub(crate) fn add(&mut self, charge: Charge, now_ms: u64) {
        let account = self.accounts.entry(charge.account).or_insert(Account {
            updated_ms: now_ms,
            ..Account::default()
        });
        account.num_devices += charge.num_devices;
        account.num_jobs += 1;
    }

    /// Replaces a job's charge at `now_ms`.
    pub(crate) fn replace(
        &mut self,
        (old, new): (Option<Charge>, Option<Charge>),
        now_ms: u64,
        half_life_ms: u64,
    ) {
        for charge in old.iter().chain(&new) {
            if let Some(account) = self.accounts.get_mut(&charge.account) {
                *account = account.at(now_ms, half_life_ms);
            }
        }
        if let Some(old) = old
            && let Some(account) = self.accounts.get_mut(&old.account)
        {
            account.num_devices = account.num_devices.saturating_sub(old.num_devices);
            account.num_jobs = account.num_jobs.saturating_sub(1);
            if account.num_jobs == 0 && account.device_ms == 0 {
                self.accounts.remove(&old.account);
            }
        }
        if let Some(new) = new {
            self.add(new, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_usage_halves_in_one_half_life_however_often_it_is_updated() {
        let busy = Account {
            num_devices: 2,
            ..Account::default()
        };
        let once = busy.at(1_000, 1_000);
        let twice = busy.at(300, 1_000).at(1_000, 1_000);
        assert_eq!((once.device_ms, twice.device_ms), (2_000, 2_000));
        // The integral of 2 * 2^(-t / 1000) from 0 to 1000. The tolerance allows for rounding.
        let expected = 1_000.0 / std::f64::consts::LN_2;
        let idle = Account {
            num_devices: 0,
            ..once
        };
        let halved = idle.at(2_000, 1_000).recent_device_ms;
        for actual in [once.recent_device_ms, twice.recent_device_ms, 2.0 * halved] {
            assert!((actual - expected).abs() < 1e-6, "{actual}");
        }
    }
}
