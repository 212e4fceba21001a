//! Adam (Kingma and Ba 2015), matching `torch.optim.Adam`. Weight decay is added to the gradient.
//!
//! `m += (1-beta1)*(g-m); v = beta2*v + (1-beta2)*g*g;
//! p -= lr/(1-beta1^t) * m / (sqrt(v)/sqrt(1-beta2^t) + epsilon)`

use std::sync::Arc;

use muster_cluster::job::{Table, TableError};

use super::{OptimizerDefinition, Rule, Update};
use crate::keys::optimizer::{BETA1, BETA2, EPSILON, WEIGHT_DECAY};

/// The entry for Adam in [`ALL`](super::ALL).
pub const DEFINITION: OptimizerDefinition = OptimizerDefinition {
    name: "adam",
    keys: &[WEIGHT_DECAY.key, BETA1.key, BETA2.key, EPSILON.key],
    rule: |table| Ok(Arc::new(Adam(Moments::from_table(table)?))),
};

/// The Adam update rule.
#[derive(Clone, Copy, Debug)]
pub struct Adam(pub Moments);

/// The hyperparameters of the moment estimates.
#[derive(Clone, Copy, Debug)]
pub struct Moments {
    /// The decay rate of the first moment.
    pub beta1: f64,
    /// The decay rate of the second moment.
    pub beta2: f64,
    /// Added to the square root of the second moment for numerical stability.
    pub epsilon: f64,
}

impl Default for Moments {
    /// Returns the defaults from the paper.
    fn default() -> Self {
        Self {
            beta1: 0.9,
            beta2: 0.999,
            epsilon: 1e-8,
        }
    }
}

impl Moments {
    pub(super) fn from_table(table: &Table) -> Result<Self, TableError> {
        Ok(Self {
            beta1: table.value(BETA1)?,
            beta2: table.value(BETA2)?,
            epsilon: table.value(EPSILON)?,
        })
    }
}

impl Rule for Adam {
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
        Scalars::new(self.0, update).update(parameters, gradient, state, 1.0, update.decay as f32);
    }

    #[cfg(feature = "cube")]
    fn update_on_device(
        &self,
        update: Update,
        elements: super::DeviceUpdate<'_>,
    ) -> Option<super::UpdatedTensors> {
        let scalars = Scalars::new(self.0, update);
        Some(scalars.update_on_device(elements, 1.0, update.decay as f32))
    }
}

/// Precomputed coefficients for one step.
pub(super) struct Scalars {
    /// `1 - beta1`
    one_minus_beta1: f32,
    beta2: f32,
    /// `1 - beta2`
    one_minus_beta2: f32,
    /// `sqrt(1 - beta2^t)`
    bias_correction2_sqrt: f32,
    epsilon: f32,
    /// `-lr / (1 - beta1^t)`
    step_size: f32,
}

impl Scalars {
    /// Computes the bias corrections in f64 with `libm`, which is bitwise identical on every
    /// machine.
    pub(super) fn new(moments: Moments, update: Update) -> Self {
        let Moments {
            beta1,
            beta2,
            epsilon,
        } = moments;
        let t = update.t as f64;
        Self {
            one_minus_beta1: (1.0 - beta1) as f32,
            beta2: beta2 as f32,
            one_minus_beta2: (1.0 - beta2) as f32,
            bias_correction2_sqrt: (1.0 - libm::pow(beta2, t)).sqrt() as f32,
            epsilon: epsilon as f32,
            step_size: (-update.learning_rate / (1.0 - libm::pow(beta1, t))) as f32,
        }
    }

    /// Applies the update. Parameters are first multiplied by `decay_factor`, then `decay` times
    /// the parameter is added to the gradient.
    pub(super) fn update(
        self,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
        decay_factor: f32,
        decay: f32,
    ) {
        let [exp_avg, exp_avg_sq] = state else {
            unreachable!("Adam has two state vectors");
        };
        let elements = parameters.iter_mut().zip(gradient);
        let elements = elements.zip(exp_avg.iter_mut()).zip(exp_avg_sq.iter_mut());
        muster_tensor::vectorized(
            #[inline(always)]
            move || {
                for (((parameter, &gradient), exp_avg), exp_avg_sq) in elements {
                    *parameter *= decay_factor;
                    let gradient = gradient + decay * *parameter;
                    *exp_avg += self.one_minus_beta1 * (gradient - *exp_avg);
                    *exp_avg_sq =
                        self.beta2 * *exp_avg_sq + self.one_minus_beta2 * gradient * gradient;
                    let scale = exp_avg_sq.sqrt() / self.bias_correction2_sqrt + self.epsilon;
                    *parameter += self.step_size * *exp_avg / scale;
                }
            },
        );
    }

    /// Like [`Self::update`], on a device. `decay_factor` and `decay` apply only to weights.
    #[cfg(feature = "cube")]
    pub(super) fn update_on_device(
        &self,
        elements: super::DeviceUpdate<'_>,
        decay_factor: f32,
        decay: f32,
    ) -> super::UpdatedTensors {
        use crate::device::{AdamScalars, TwoVectorKernel};
        let scalars = AdamScalars {
            step_size: self.step_size,
            weight_decay_factor: decay_factor,
            weight_decay: decay,
            one_minus_beta1: self.one_minus_beta1,
            beta2: self.beta2,
            one_minus_beta2: self.one_minus_beta2,
            bias_correction2_sqrt: self.bias_correction2_sqrt,
            epsilon: self.epsilon,
        };
        elements.run_two_vectors(TwoVectorKernel::Adam(scalars))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::optimizers::testing::{Element, assert_matches_formula};

    /// The reference Adam step, without weight decay.
    pub(crate) fn formula(moments: Moments, [m, v]: &mut [f64; 2], element: &Element) -> f64 {
        let Moments {
            beta1,
            beta2,
            epsilon,
        } = moments;
        let Element { gradient, t, .. } = *element;
        *m = beta1 * *m + (1.0 - beta1) * gradient;
        *v = beta2 * *v + (1.0 - beta2) * gradient * gradient;
        let m_hat = *m / (1.0 - beta1.powf(t));
        let v_hat = *v / (1.0 - beta2.powf(t));
        element.parameter - element.learning_rate * m_hat / (v_hat.sqrt() + epsilon)
    }

    /// An epsilon large enough that the test fails if it is added at the wrong place in the
    /// formula.
    pub(crate) const LARGE_EPSILON: Moments = Moments {
        beta1: 0.8,
        beta2: 0.99,
        epsilon: 0.5,
    };

    #[test]
    fn adam_follows_its_formula() {
        for moments in [Moments::default(), LARGE_EPSILON] {
            assert_matches_formula(Adam(moments), |state, element| {
                let gradient = element.gradient + element.decay * element.parameter;
                formula(
                    moments,
                    state,
                    &Element {
                        gradient,
                        ..*element
                    },
                )
            });
        }
        let names = Adam(Moments::default()).vectors();
        assert_eq!(names, ["exp_avg", "exp_avg_sq"]);
    }
}
