//! Lion (Chen et al. 2023). Each parameter changes by the learning rate times the sign of a moving
//! average of its gradients.
//!
//! `p *= 1 - lr*decay; p -= lr*sign(beta1*m + (1-beta1)*g); m = beta2*m + (1-beta2)*g`

use std::sync::Arc;

use super::{OptimizerDefinition, Rule, Update};
use crate::keys::optimizer::{BETA1, BETA2, WEIGHT_DECAY};

/// The entry for Lion in [`ALL`](super::ALL).
pub const DEFINITION: OptimizerDefinition = OptimizerDefinition {
    name: "lion",
    keys: &[
        WEIGHT_DECAY
            .key
            .about("Decoupled weight decay, applied separately from the gradient."),
        BETA1
            .key
            .about("Weight of the gradient's moving average in the update direction."),
        BETA2
            .key
            .example("0.99")
            .about("Decay rate of the gradient's moving average."),
    ],
    rule: |table| {
        Ok(Arc::new(Lion {
            beta1: table.value(BETA1)?,
            beta2: table.value(BETA2)?,
        }))
    },
};

/// The Lion update rule.
#[derive(Clone, Copy, Debug)]
pub struct Lion {
    /// The weight of the moving average in the update direction.
    pub beta1: f64,
    /// The decay rate of the moving average.
    pub beta2: f64,
}

impl Rule for Lion {
    fn vectors(&self) -> &'static [&'static str] {
        &["exp_avg"]
    }

    fn update(
        &self,
        update: Update,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
    ) {
        let Update {
            learning_rate,
            decay,
            ..
        } = update;
        let step_size = learning_rate as f32;
        let decay_factor = (1.0 - learning_rate * decay) as f32;
        let [beta1, beta2] = [self.beta1, self.beta2];
        let [one_minus_beta1, one_minus_beta2] =
            [1.0 - beta1, 1.0 - beta2].map(|value| value as f32);
        let [beta1, beta2] = [beta1, beta2].map(|value| value as f32);
        let exp_avgs = state.first_mut().expect("Lion has one state vector");
        let elements = parameters.iter_mut().zip(gradient).zip(exp_avgs.iter_mut());
        for ((parameter, &gradient), exp_avg) in elements {
            let direction = beta1 * *exp_avg + one_minus_beta1 * gradient;
            // The sign of 0 must be 0, but `signum` would return 1 or -1.
            let sign = f32::from(i8::from(direction > 0.0) - i8::from(direction < 0.0));
            *parameter = decay_factor * *parameter - step_size * sign;
            *exp_avg = beta2 * *exp_avg + one_minus_beta2 * gradient;
        }
    }

    #[cfg(feature = "cube")]
    fn update_on_device(
        &self,
        update: Update,
        elements: super::DeviceUpdate<'_>,
    ) -> Option<super::UpdatedTensors> {
        use crate::device::{LionScalars, OneVectorKernel};
        let scalars = LionScalars {
            step_size: update.learning_rate as f32,
            weight_decay_factor: (1.0 - update.learning_rate * update.decay) as f32,
            beta1: self.beta1 as f32,
            one_minus_beta1: (1.0 - self.beta1) as f32,
            beta2: self.beta2 as f32,
            one_minus_beta2: (1.0 - self.beta2) as f32,
        };
        Some(elements.run_one_vector(OneVectorKernel::Lion(scalars)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::optimizers::testing::assert_matches_formula;

    #[test]
    fn lion_follows_its_formula() {
        let beta1 = 0.9;
        let beta2 = 0.99;
        assert_matches_formula(Lion { beta1, beta2 }, |[exp_avg, _], element| {
            let decay_factor = 1.0 - element.learning_rate * element.decay;
            let direction = beta1 * *exp_avg + (1.0 - beta1) * element.gradient;
            *exp_avg = beta2 * *exp_avg + (1.0 - beta2) * element.gradient;
            element.parameter * decay_factor - element.learning_rate * direction.signum()
        });
    }
}
