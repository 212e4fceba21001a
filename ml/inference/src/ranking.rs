//! The area under the ROC curve (AUC) of each class against the others: the probability that a row
//! of the class gets a higher score for it than another row does. It is exact, and does not depend
//! on the order of the rows.

use serde::{Deserialize, Serialize};

/// The maximum number of classes that are ranked, because each keeps a score for every row.
const MAX_RANKED_CLASSES: usize = 20;

/// The scores of a set of rows, by class. Empty for a model with too many classes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ranking(Vec<ClassScores>);

/// The log-odds of one class. Unlike probabilities, they do not round to a tie near 1.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct ClassScores {
    /// The scores of the rows that have the class.
    positives: Vec<f32>,
    negatives: Vec<f32>,
}

impl Ranking {
    /// Adds a row whose true class is `label`.
    pub(crate) fn add_row(&mut self, log_probabilities: &[f32], label: usize) {
        let num_classes = log_probabilities.len();
        if num_classes > MAX_RANKED_CLASSES {
            return;
        }
        self.0.resize_with(num_classes, ClassScores::default);
        let probabilities = log_probabilities.iter().map(|it| f64::from(*it).exp());
        let probabilities: Vec<f64> = probabilities.collect();
        for (class, scores) in self.0.iter_mut().enumerate() {
            let others = (probabilities[..class].iter()).chain(&probabilities[class + 1..]);
            let others = others.sum::<f64>().max(f64::MIN_POSITIVE);
            let log_odds = log_probabilities[class] - others.ln() as f32;
            if class == label {
                scores.positives.push(log_odds);
            } else {
                scores.negatives.push(log_odds);
            }
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        let num_classes = self.0.len().max(other.0.len());
        self.0.resize_with(num_classes, ClassScores::default);
        for (scores, other) in self.0.iter_mut().zip(other.0) {
            scores.positives.extend(other.positives);
            scores.negatives.extend(other.negatives);
        }
    }

    /// Returns the AUC of each class, or `None` for a class that has no rows or all of them. A tie
    /// counts half.
    pub(crate) fn into_aucs(self) -> Vec<Option<f64>> {
        let auc = |mut scores: ClassScores| {
            scores.negatives.sort_unstable_by(f32::total_cmp);
            let negatives = &scores.negatives;
            let half_wins = scores.positives.iter().map(|score| {
                let num_lower = negatives.partition_point(|other| other < score);
                (num_lower + negatives.partition_point(|other| other <= score)) as u128
            });
            let num_pairs = scores.positives.len() as f64 * negatives.len() as f64;
            (num_pairs > 0.0).then(|| half_wins.sum::<u128>() as f64 / (2.0 * num_pairs))
        };
        self.0.into_iter().map(auc).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aucs(rows: &[(&[f32], usize)]) -> Vec<Option<f64>> {
        let mut ranking = Ranking::default();
        for (probabilities, label) in rows {
            let mut row = Ranking::default();
            row.add_row(
                &Vec::from_iter(probabilities.iter().map(|p| p.ln())),
                *label,
            );
            ranking.add(row);
        }
        ranking.into_aucs()
    }

    #[test]
    fn auc_is_the_share_of_ordered_pairs_and_ties_count_half() {
        let rows: [(&[f32], usize); 4] = [
            (&[0.9, 0.1], 0),
            (&[0.6, 0.4], 0),
            (&[0.6, 0.4], 1),
            (&[0.2, 0.8], 1),
        ];
        assert_eq!(aucs(&rows), [Some(3.5 / 4.0); 2]);
    }

    #[test]
    fn class_without_rows_has_no_auc() {
        let rows: [(&[f32], usize); 2] = [(&[0.5, 0.3, 0.2], 0), (&[0.4, 0.2, 0.4], 1)];
        assert_eq!(aucs(&rows), [Some(1.0), Some(0.0), None]);
        assert_eq!(aucs(&rows[..1]), [None; 3]);
    }

    #[test]
    fn probabilities_that_round_to_one_keep_their_order() {
        let rows: [(&[f32], usize); 2] = [(&[1.0, 1e-20], 0), (&[1.0, 1e-10], 1)];
        assert_eq!(aucs(&rows), [Some(1.0); 2]);
    }
}
