//! Stochastic gradient descent with momentum, matching `torch.optim.SGD` without dampening or
//! Nesterov momentum.
//!
//! `g += decay*p; v = momentum*v + g; p -= lr*v`

use std::sync::Arc;

use super::{OptimizerDefinition, Rule, Update};
use crate::keys::optimizer::{MOMENTUM, WEIGHT_DECAY};

/// The entry for SGD in [`ALL`](super::ALL).
pub const DEFINITION: OptimizerDefinition = OptimizerDefinition {
    name: "sgd",
    keys: &[WEIGHT_DECAY.key, MOMENTUM.key],
    rule: |table| {
        let momentum = table.value(MOMENTUM)?;
        Ok(Arc::new(Sgd { momentum }))
    },
};

/// The SGD update rule.
#[derive(Clone, Copy, Debug)]
pub struct Sgd {
    /// The momentum factor; 0 disables momentum.
    pub momentum: f64,
}

impl Rule for Sgd {
    fn vectors(&self) -> &'static [&'static str] {
        if self.momentum == 0.0 {
            &[]
        } else {
            // PyTorch calls this `momentum_buffer`, but Muster's checkpoints use `momentum`.
            &["momentum"]
        }
    }

    fn update(
        &self,
        update: Update,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
    ) {
        let Scalars {
            step_size,
            decay,
            momentum,
        } = self.scalars(update);
        let elements = parameters.iter_mut().zip(gradient);
        let Some(velocities) = state.first_mut() else {
            for (parameter, &gradient) in elements {
                *parameter += step_size * (gradient + decay * *parameter);
            }
            return;
        };
        for ((parameter, &gradient), velocity) in elements.zip(velocities.iter_mut()) {
            *velocity = momentum * *velocity + (gradient + decay * *parameter);
            *parameter += step_size * *velocity;
        }
    }

    #[cfg(feature = "cube")]
    fn update_on_device(
        &self,
        update: Update,
        elements: super::DeviceUpdate<'_>,
    ) -> Option<super::UpdatedTensors> {
        use crate::device::{OneVectorKernel, SgdScalars};
        let scalars = self.scalars(update);
        let scalars = SgdScalars {
            step_size: scalars.step_size,
            weight_decay: scalars.decay,
            momentum: scalars.momentum,
        };
        Some(match elements.state {
            [] => elements.run_sgd(scalars),
            _ => elements.run_one_vector(OneVectorKernel::SgdMomentum(scalars)),
        })
    }
}

/// Precomputed coefficients for one step.
struct Scalars {
    step_size: f32,
    decay: f32,
    momentum: f32,
}

impl Sgd {
    fn scalars(&self, update: Update) -> Scalars {
        Scalars {
            step_size: -update.learning_rate as f32,
            decay: update.decay as f32,
            momentum: self.momentum as f32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::optimizers::testing::assert_matches_formula;

    #[test]
    fn sgd_follows_its_formula_with_and_without_momentum() {
        for momentum in [0.0, 0.9] {
            assert_matches_formula(Sgd { momentum }, |[velocity, _], element| {
                let gradient = element.gradient + element.decay * element.parameter;
                *velocity = momentum * *velocity + gradient;
                element.parameter - element.learning_rate * *velocity
            });
        }
        assert_eq!(Sgd { momentum: 0.9 }.vectors(), ["momentum"]);
        assert!(Sgd { momentum: 0.0 }.vectors().is_empty());
    }
}
