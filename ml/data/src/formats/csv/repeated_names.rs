//! Tells apart the columns that share a name. They become `x`, `x.1` and `x.2`, as in pandas, so
//! that a model also reads a file that pandas has loaded and saved.

use std::collections::{HashMap, HashSet};

use crate::preprocessing::Preprocessing;

/// Makes the non-empty names unique. Returns the indices of each group of columns that shared one.
pub(super) fn rename(names: &mut [String]) -> Vec<Vec<usize>> {
    let mut groups = Vec::from_iter(indices_by_name(names).into_values());
    groups.retain(|group| group.len() > 1);
    groups.sort_unstable();
    let mut taken: HashSet<String> = names.iter().cloned().collect();
    for group in &groups {
        let name = names[group[0]].clone();
        let candidates = (1..=usize::MAX).map(|number| format!("{name}.{number}"));
        let free = candidates.filter(|candidate| taken.insert(candidate.clone()));
        for (index, free_name) in group[1..].iter().zip(free) {
            names[*index] = free_name;
        }
    }
    groups
}

/// Gives the repeated names of new data the names that they had in training. A group must have as
/// many columns as it had then, with or without the labels. Any other group is ambiguous, and keeps
/// its names.
pub(super) fn as_trained(names: &[String], model: &Preprocessing) -> Vec<String> {
    let mut renamed = names.to_vec();
    if model.repeated_names.is_empty() {
        return renamed;
    }
    let indices = indices_by_name(names);
    // The targets of a series are features, so they cannot be omitted.
    let is_label = |name: &String| {
        model.series.is_none() && model.label_fields().any(|label| label.name == *name)
    };
    for group in &model.repeated_names {
        let Some(found) = group.first().and_then(|name| indices.get(name)) else {
            continue;
        };
        let is_renamed = group[1..].iter().any(|name| indices.contains_key(name));
        let mut expected = group.clone();
        if found.len() < group.len() {
            expected.retain(|name| !is_label(name));
        }
        if !is_renamed && found.len() == expected.len() {
            for (index, name) in found.iter().zip(expected) {
                renamed[*index] = name;
            }
        }
    }
    renamed
}

fn indices_by_name(names: &[String]) -> HashMap<&String, Vec<usize>> {
    let mut indices = HashMap::<_, Vec<_>>::new();
    for (index, name) in names.iter().enumerate() {
        if !name.is_empty() {
            indices.entry(name).or_default().push(index);
        }
    }
    indices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_columns_get_the_next_free_number() {
        let mut names = ["x", "", "x", "x.1", "", "X", "x"].map(str::to_owned);
        assert_eq!(rename(&mut names), [[0, 2, 6]]);
        assert_eq!(names, ["x", "", "x.2", "x.1", "", "X", "x.3"]);
    }
}
