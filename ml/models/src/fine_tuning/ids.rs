//! Matches the embeddings of a saved model to a job's ids by name. The job's table may have other
//! ids, in another order.

use std::collections::HashMap;

use muster_trainer::Layout;
use muster_trainer::data::{IdFeature, Preprocessing};

use crate::embedding::parameter_names;
use crate::saved::MatchedTensors;

/// Returns the job's layout, with the number of rows that a saved model has for its `features`.
pub(super) fn saved_layout(layout: &Layout, features: &[IdFeature]) -> Layout {
    let num_rows = features.iter().enumerate().flat_map(|(index, feature)| {
        parameter_names(index).map(|name| (name, feature.num_ids as usize + 1))
    });
    let num_rows: HashMap<String, usize> = num_rows.collect();
    let mut saved = Layout::default();
    for entry in layout.entries() {
        let mut shape = entry.shape.clone();
        if let Some(num_rows) = num_rows.get(&entry.name) {
            shape[0] = *num_rows;
        }
        saved.push(&entry.name, shape, entry.group);
    }
    saved
}

/// Gives each of the job's ids its saved row, or zeros if it is new. Each pair has the saved
/// model's value, followed by the job's.
pub(super) fn select_rows(
    matched: &mut MatchedTensors,
    [saved_layout, layout]: [&Layout; 2],
    inputs: [Option<&Preprocessing>; 2],
) {
    let [mut saved_columns, mut columns] =
        inputs.map(|inputs| inputs.into_iter().flat_map(Preprocessing::embedded_columns));
    for index in 0.. {
        let names = parameter_names(index);
        let (Some(saved_entry), Some(entry)) =
            (saved_layout.entry(&names[0]), layout.entry(&names[0]))
        else {
            break;
        };
        let saved_ids = saved_columns
            .next()
            .into_iter()
            .flat_map(|it| &it.categories);
        let saved_rows: HashMap<&String, usize> = saved_ids.zip(1..saved_entry.shape[0]).collect();
        let ids = columns.next().into_iter().flat_map(|it| &it.categories);
        let mut rows = vec![None];
        rows.extend(ids.map(|id| saved_rows.get(id).copied()));
        rows.resize(entry.shape[0], None);
        for name in names {
            matched.select_rows(&name, rows.clone());
        }
    }
}
