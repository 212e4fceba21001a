//! RMSprop (Hinton 2012), matching `torch.optim.RMSprop` without centering. The gradient is divided
//! by its running root mean square.
//!
//! `g += decay*p; s = alpha*s + (1-alpha)*g*g; v = momentum*v + g/(sqrt(s) + epsilon); p -= lr*v`

use std::sync::Arc;

use muster_cluster::job::{Affects, Key, TypedKey};

use super::{OptimizerDefinition, Rule, Update};
use crate::keys::optimizer::{EPSILON, MOMENTUM, WEIGHT_DECAY};

/// The entry for RMSprop in [`ALL`](super::ALL).
pub const DEFINITION: OptimizerDefinition = OptimizerDefinition {
    name: "rmsprop",
    keys: &[
        WEIGHT_DECAY.key,
        ALPHA.key,
        EPSILON
            .key
            .about("Added to the root mean square of the gradient for numerical stability."),
        MOMENTUM.key,
    ],
    rule: |table| {
        Ok(Arc::new(RmsProp {
            alpha: table.value(ALPHA)?,
            epsilon: table.value(EPSILON)?,
            momentum: table.value(MOMENTUM)?,
        }))
    },
};

const ALPHA: TypedKey<f64> = TypedKey::new(
    Key::fraction("optimizer.alpha", "0.99")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Decay rate of the moving average of squared gradients."),
);

/// The RMSprop update rule.
#[derive(Clone, Copy, Debug)]
pub struct RmsProp {
    /// The decay rate of the moving average of squared gradients.
    pub alpha: f64,
    /// Added to the square root of that average for numerical stability.
    pub epsilon: f64,
    /// The momentum factor; 0 disables momentum.
    pub momentum: f64,
}

impl Rule for RmsProp {
    fn vectors(&self) -> &'static [&'static str] {
        match self.momentum {
            0.0 => &["square_avg"],
            _ => &["square_avg", "momentum_buffer"],
        }
    }

    fn update(
        &self,
        update: Update,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
    ) {
        let [alpha, one_minus_alpha] = [self.alpha as f32, (1.0 - self.alpha) as f32];
        let [epsilon, momentum] = [self.epsilon, self.momentum].map(|value| value as f32);
        let [step_size, decay] = [-update.learning_rate, update.decay].map(|value| value as f32);
        let (square_avgs, rest) = state
            .split_first_mut()
            .expect("RMSprop has at least one state vector");
        let elements = parameters
            .iter_mut()
            .zip(gradient)
            .zip(square_avgs.iter_mut());
        let normalize = |parameter: f32, gradient: f32, square_avg: &mut f32| {
            let gradient = gradient + decay * parameter;
            *square_avg = alpha * *square_avg + one_minus_alpha * gradient * gradient;
            gradient / (square_avg.sqrt() + epsilon)
        };
        let Some(velocities) = rest.first_mut() else {
            for ((parameter, &gradient), square_avg) in elements {
                *parameter += step_size * normalize(*parameter, gradient, square_avg);
            }
            return;
        };
        for (((parameter, &gradient), square_avg), velocity) in elements.zip(velocities.iter_mut())
        {
            *velocity = momentum * *velocity + normalize(*parameter, gradient, square_avg);
            *parameter += step_size * *velocity;
        }
    }

    #[cfg(feature = "cube")]
    fn update_on_device(
        &self,
        update: Update,
        elements: super::DeviceUpdate<'_>,
    ) -> Option<super::UpdatedTensors> {
        use crate::device::{OneVectorKernel, RmsPropScalars, TwoVectorKernel};
        let scalars = RmsPropScalars {
            step_size: -update.learning_rate as f32,
            weight_decay: update.decay as f32,
            alpha: self.alpha as f32,
            one_minus_alpha: (1.0 - self.alpha) as f32,
            epsilon: self.epsilon as f32,
            momentum: self.momentum as f32,
        };
        Some(match elements.state {
            [_] => elements.run_one_vector(OneVectorKernel::RmsProp(scalars)),
            _ => elements.run_two_vectors(TwoVectorKernel::RmsPropMomentum(scalars)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::optimizers::testing::assert_matches_formula;

    #[test]
    fn rmsprop_follows_its_formula_with_and_without_momentum() {
        for (momentum, epsilon) in [(0.0, 1e-8), (0.9, 0.5)] {
            let alpha = 0.9;
            let rule = RmsProp {
                alpha,
                epsilon,
                momentum,
            };
            assert_matches_formula(rule, |[square_avg, velocity], element| {
                let gradient = element.gradient + element.decay * element.parameter;
                *square_avg = alpha * *square_avg + (1.0 - alpha) * gradient * gradient;
                *velocity = momentum * *velocity + gradient / (square_avg.sqrt() + epsilon);
                element.parameter - element.learning_rate * *velocity
            });
        }
    }
}
