//! Parses a policy file, and reports each problem with its line.

use std::ops::RangeInclusive;

use toml_edit::Item;

use super::{IdleAction, IdleGpus, Policy, Team};
use crate::job::Error;
use crate::job::queue::{MAX_PRIORITY, parse_name, parse_time_limit_ms};
use crate::quantity::{parse_bytes, parse_duration_ms, parse_memory_bytes, parse_millicpus};
use crate::toml_reader::{Entry, Reader};

const MAX_TEAMS: usize = 1_000;
const PRIORITIES: RangeInclusive<i32> = -MAX_PRIORITY..=MAX_PRIORITY;

impl Policy {
    /// Parses the text of a policy file. `file_name` is used in error messages.
    ///
    /// # Errors
    /// Returns one line for each invalid or unknown key.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, Error> {
        Reader::read(text, file_name, |reader, root| reader.policy(text, root))
    }
}

fn flag(item: &Item) -> Result<bool, String> {
    item.as_bool().ok_or("expected true or false".to_owned())
}

fn nonzero(text: &str) -> Result<u64, &'static str> {
    match parse_duration_ms(text)? {
        0 => Err("expected a duration above zero"),
        ms => Ok(ms),
    }
}

fn number(item: &Item) -> Option<f64> {
    item.as_float().or(item.as_integer().map(|int| int as f64))
}

impl Reader<'_> {
    fn policy(&mut self, text: &str, root: &Entry<'_>) -> Policy {
        let mut policy = Policy {
            text: Some(text.to_owned()),
            ..Policy::default()
        };
        let keys = [
            "fair_share",
            "half_life",
            "min_run_time",
            "grace_period",
            "max_priority",
            "max_jobs_per_user",
            "default_time_limit",
            "max_time_limit",
            "login_lifetime",
            "teams",
            "users",
            "retention",
            "resources",
            "idle_gpus",
        ];
        let [
            fair_share,
            half_life,
            min_run,
            grace,
            priority,
            max_jobs,
            default_limit,
            max_limit,
            login_lifetime,
            teams,
            users,
            retention,
            resources,
            idle_gpus,
        ] = self.fields(root, keys);
        let teams = teams.map(|teams| self.entries(&teams)).unwrap_or_default();
        for (index, entry) in teams.iter().enumerate() {
            if let Err(expected) = parse_name(entry.key) {
                self.refuse(entry, &format!("invalid team name; {expected}"));
            } else if index == MAX_TEAMS {
                self.refuse(entry, &format!("the limit is {MAX_TEAMS} teams"));
            }
            policy.teams.insert(entry.key.to_owned(), self.team(entry));
        }
        for entry in users.map(|users| self.entries(&users)).unwrap_or_default() {
            let [priority] = self.fields(&entry, ["max_priority"]);
            if let Some(priority) = self.integer(priority, PRIORITIES) {
                (policy.user_priorities).insert(entry.key.to_owned(), priority);
            }
        }
        if let Some(retention) = retention {
            let keys = ["max_age", "max_size", "max_size_grace", "delete_files"];
            let [max_age, max_size, size_grace, delete_files] = self.fields(&retention, keys);
            policy.retention.size_grace_ms = self.quantity(size_grace, parse_duration_ms);
            policy.retention.deletes_files = self.value(delete_files, flag).unwrap_or_default();
            policy.retention.max_age_ms = self.quantity(max_age, parse_duration_ms);
            policy.retention.max_bytes = self.quantity(max_size, parse_bytes);
        }
        if let Some(resources) = resources {
            self.default_requests(&resources, &mut policy);
        }
        let max = self.quantity(max_limit, parse_time_limit_ms);
        policy.max_time_limit_ms = max;
        policy.default_time_limit_ms = self.default_time_limit_ms(default_limit, max);
        policy.idle_gpus = idle_gpus.and_then(|entry| self.idle_gpus(&entry));
        Policy {
            fair_share: self.value(fair_share, flag).unwrap_or(!teams.is_empty()),
            half_life_ms: (self.quantity(half_life, nonzero)).unwrap_or(policy.half_life_ms),
            min_run_ms: (self.quantity(min_run, parse_duration_ms)).unwrap_or(policy.min_run_ms),
            grace_ms: self.quantity(grace, nonzero).unwrap_or(policy.grace_ms),
            login_lifetime_ms: self.quantity(login_lifetime, nonzero),
            max_priority: self.integer(priority, PRIORITIES),
            max_jobs_per_user: (self.integer(max_jobs, 1..=1_000_000))
                .unwrap_or(policy.max_jobs_per_user),
            ..policy
        }
    }

    fn default_requests(&mut self, entry: &Entry<'_>, policy: &mut Policy) {
        let [cpus, memory, hide_gpus] =
            self.fields(entry, ["default_cpus", "default_memory", "hide_gpus"]);
        policy.default_millicpus = self.value(cpus, |item| {
            let cpus = number(item);
            parse_millicpus(&cpus.unwrap_or_default().to_string()).map_err(str::to_owned)
        });
        policy.default_memory_bytes = self.quantity(memory, parse_memory_bytes);
        policy.hide_gpus = self.value(hide_gpus, flag).unwrap_or(false);
    }

    fn idle_gpus(&mut self, entry: &Entry<'_>) -> Option<IdleGpus> {
        let [timeout, action, max] = self.fields(entry, ["timeout", "action", "max_utilization"]);
        if timeout.is_none() {
            self.refuse(entry, "missing key; add timeout = \"30m\", for example");
        }
        let action = self.value(action, |item| match item.as_str() {
            Some("suspend") => Ok(IdleAction::Suspend),
            Some("stop") => Ok(IdleAction::Stop),
            _ => Err("expected \"suspend\" or \"stop\"".to_owned()),
        });
        let max = self.value(max, |item| {
            let max = number(item).filter(|max| (0.0..1.0).contains(max));
            max.ok_or("expected a fraction below 1, such as 0.05".to_owned())
        });
        Some(IdleGpus {
            timeout_ms: self.quantity(timeout, nonzero)?,
            max_utilization: max.unwrap_or(0.0),
            action: action.unwrap_or(IdleAction::Suspend),
        })
    }

    /// Falls back to the maximum, which a job could otherwise escape by setting no limit.
    fn default_time_limit_ms(&mut self, entry: Option<Entry<'_>>, max: Option<u64>) -> Option<u64> {
        let default = self.value(entry, |item| {
            match parse_time_limit_ms(item.as_str().unwrap_or_default()) {
                Ok(ms) if max.is_some_and(|max| ms > max) => {
                    Err("longer than max_time_limit; lower it, or raise the maximum".to_owned())
                }
                result => result.map_err(str::to_owned),
            }
        });
        default.or(max)
    }

    fn team(&mut self, entry: &Entry<'_>) -> Team {
        let [quota, cap, weight, members] =
            self.fields(entry, ["quota", "cap", "weight", "members"]);
        let weight = self.value(weight, |item| {
            let weight = number(item).filter(|weight| (0.001..=1e6).contains(weight));
            weight.ok_or("expected a number from 0.001 to 1000000".to_owned())
        });
        let members = self.value(members, |item| {
            if item.as_array().is_some_and(toml_edit::Array::is_empty) {
                let advice = "omit this key to let everyone use the team, or remove the team";
                return Err(format!("expected at least one user; {advice}"));
            }
            let names = item.as_array().and_then(|names| {
                let names = names.iter().map(|name| name.as_str().map(str::to_owned));
                names.collect()
            });
            names.ok_or("expected a list of user names, such as [\"alice\"]".to_owned())
        });
        let team = Team {
            quota: self.integer(quota, 0..=10_000_000).unwrap_or(0),
            cap: self.integer(cap, 0..=10_000_000),
            weight: weight.unwrap_or(1.0),
            members: members.unwrap_or_default(),
        };
        if let Some(cap) = team.cap.filter(|cap| *cap < team.quota) {
            let message = format!("cap = {cap} is less than quota = {}", team.quota);
            self.refuse(
                entry,
                &format!("{message}; raise the cap or lower the quota"),
            );
        }
        team
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Retention;

    #[test]
    fn teams_enable_fair_share_but_retention_does_not() {
        let text = "\u{feff}[teams.a]\r\nquota = 2\r\nweight = 3\r\nmembers = ['ann']\r\n";
        let policy = Policy::parse(text, "policy.toml").unwrap();
        let team = Team {
            quota: 2,
            cap: None,
            weight: 3.0,
            members: ["ann".to_owned()].into(),
        };
        assert_eq!((policy.fair_share, &policy.teams["a"]), (true, &team));
        let policy = Policy::parse("retention = { max_age = '1s' }", "policy.toml").unwrap();
        let retention = Retention {
            deletes_files: false,
            max_age_ms: Some(1_000),
            max_bytes: None,
            size_grace_ms: None,
        };
        assert_eq!((policy.fair_share, policy.retention), (false, retention));
    }

    #[test]
    fn idle_limit_needs_a_timeout_a_known_action_and_a_fraction() {
        let text = "[idle_gpus]\naction = 'kill'\nmax_utilization = 5";
        expect_test::expect![[r#"
            p:1: "idle_gpus": missing key; add timeout = "30m", for example
            p:2: "action": expected "suspend" or "stop"
            p:3: "max_utilization": expected a fraction below 1, such as 0.05"#]]
        .assert_eq(&Policy::parse(text, "p").unwrap_err().to_string());
    }

    #[test]
    fn each_problem_is_reported_with_its_line() {
        let text = "half_life = 7\nusers = 1\n[teams.a]\nqouta = 1\nweight = nan\n\
                    [teams.'b c']\nquota = 4\ncap = 2\nmembers = []\n";
        expect_test::expect![[r#"
            policy.toml:4: "qouta": unknown key; did you mean "quota"?
            policy.toml:5: "weight": expected a number from 0.001 to 1000000
            policy.toml:6: "b c": invalid team name; expected 1 to 63 letters, digits, '-', '_' or '.', starting with a letter or digit
            policy.toml:9: "members": expected at least one user; omit this key to let everyone use the team, or remove the team
            policy.toml:6: "b c": cap = 2 is less than quota = 4; raise the cap or lower the quota
            policy.toml:2: "users": expected a table, such as [teams.vision]
            policy.toml:1: "half_life": expected a duration of at most 100 years, such as "90s", "30m", "2h", "7d" or "1-12:00:00""#]]
            .assert_eq(&Policy::parse(text, "policy.toml").unwrap_err().to_string());
    }
}
