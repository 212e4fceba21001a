//! The environment variables that configure access to buckets.

use std::collections::BTreeMap;
use std::fmt;

/// A copy of the environment. An empty variable counts as unset.
#[derive(Clone)]
pub(crate) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(crate) fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        // A value from a Kubernetes secret often ends with a newline.
        let variables = variables.into_iter();
        let trimmed = variables.map(|(name, value)| (name, value.trim().to_owned()));
        Self(trimmed.filter(|(_, value)| !value.is_empty()).collect())
    }

    pub(crate) fn of_process() -> Self {
        Self::new(std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        }))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the variables that start with `prefix` and name a configuration key `K`.
    pub(crate) fn config<K: std::str::FromStr>(&self, prefix: &str) -> Vec<(K, String)> {
        let matching = self.0.iter().filter(|(name, _)| name.starts_with(prefix));
        matching
            .filter_map(|(name, value)| Some((name.to_lowercase().parse().ok()?, value.clone())))
            .collect()
    }
}

impl fmt::Debug for Variables {
    /// Omits the values, which include secrets.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.0.keys()).finish()
    }
}
