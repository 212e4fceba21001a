//! AdamW (Loshchilov and Hutter 2019), matching `torch.optim.AdamW`. Applies decoupled weight
//! decay, `p *= 1 - lr*decay`, followed by an Adam step.

use std::sync::Arc;

use super::adam::{Moments, Scalars};
use super::{OptimizerDefinition, Rule, Update};
use crate::keys::optimizer::{BETA1, BETA2, EPSILON, WEIGHT_DECAY};

/// The entry for AdamW in [`ALL`](super::ALL).
pub const DEFINITION: OptimizerDefinition = OptimizerDefinition {
    name: "adamw",
    keys: &[
        WEIGHT_DECAY
            .key
            .example("0.01")
            .about("Decoupled weight decay, applied separately from the gradient."),
        BETA1.key,
        BETA2.key,
        EPSILON.key,
    ],
    rule: |table| Ok(Arc::new(AdamW(Moments::from_table(table)?))),
};

/// The AdamW update rule.
#[derive(Clone, Copy, Debug)]
pub struct AdamW(pub Moments);

impl Rule for AdamW {
    fn vectors(&self) -> &'static [&'static str] {
        &["exp_avg", "exp_avg_sq"]
    }

    fn update(
        &self,
        update: Update,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
    ) {
        Scalars::new(self.0, update).update(parameters, gradient, state, decay_factor(update), 0.0);
    }

    #[cfg(feature = "cube")]
    fn update_on_device(
        &self,
        update: Update,
        elements: super::DeviceUpdate<'_>,
    ) -> Option<super::UpdatedTensors> {
        let scalars = Scalars::new(self.0, update);
        Some(scalars.update_on_device(elements, decay_factor(update), 0.0))
    }
}

fn decay_factor(update: Update) -> f32 {
    (1.0 - update.learning_rate * update.decay) as f32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::optimizers::adam::tests::{LARGE_EPSILON, formula};
    use crate::optimizers::testing::{Element, assert_matches_formula};

    #[test]
    fn adamw_follows_its_formula() {
        for moments in [Moments::default(), LARGE_EPSILON] {
            assert_matches_formula(AdamW(moments), |state, element| {
                let decay_factor = 1.0 - element.learning_rate * element.decay;
                let parameter = element.parameter * decay_factor;
                formula(
                    moments,
                    state,
                    &Element {
                        parameter,
                        ..*element
                    },
                )
            });
        }
    }
}
