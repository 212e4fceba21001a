//! RMSprop (Hinton 2012) as `torch.optim.RMSprop`, not centered: a gradient is divided by the root of the mean of
//! its squares. `g += decay*p; s = alpha*s + (1-alpha)*g*g; v = momentum*v + g/(sqrt(s) + epsilon); p -= lr*v`

use std::ops::Bound::Included;
use std::sync::Arc;

use muster_cluster::job::key::{Decides, Key};

use super::{Listed, Rule, Update, weight_decay};

/// Its entry in the list.
pub const LISTED: Listed = Listed {
    name: "rmsprop",
    keys: &[
        weight_decay("0.0", "Decay of the weights, added to their gradient."),
        Key::fraction("alpha", "0.99")
            .or_example()
            .decides(Decides::Steps)
            .about("Decay of the mean of the squares."),
        Key::number("epsilon", Included(1e-30), Included(1.0), "1e-8")
            .or_example()
            .decides(Decides::Steps)
            .about("Added to the root of the mean of the squares."),
        // Without momentum there is no vector of it that could go on.
        Key::fraction("momentum", "0.0")
            .or_example()
            .decides(Decides::Steps)
            .apart_at("0.0")
            .about("The part of the last update that is kept."),
    ],
    rule: |table| {
        Ok(Arc::new(RmsProp {
            alpha: table.value("optimizer.alpha")?,
            epsilon: table.value("optimizer.epsilon")?,
            momentum: table.value("optimizer.momentum")?,
        }))
    },
};

/// The rule.
#[derive(Clone, Copy, Debug)]
pub struct RmsProp {
    /// Decay of the mean of the squares.
    pub alpha: f64,
    /// Added to the root of that mean.
    pub epsilon: f64,
    /// 0 for none.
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
        let [alpha, weight] = [self.alpha as f32, (1.0 - self.alpha) as f32];
        let [epsilon, momentum] = [self.epsilon, self.momentum].map(|number| number as f32);
        let [step_size, decay] = [-update.learning_rate, update.decay].map(|number| number as f32);
        let (squares, rest) = state.split_first_mut().expect("its first vector is kept");
        let elements = parameters.iter_mut().zip(gradient).zip(squares.iter_mut());
        let scaled = |parameter: f32, gradient: f32, square: &mut f32| {
            let gradient = gradient + decay * parameter;
            *square = alpha * *square + weight * gradient * gradient;
            gradient / (square.sqrt() + epsilon)
        };
        let Some(velocities) = rest.first_mut() else {
            for ((parameter, &gradient), square) in elements {
                *parameter += step_size * scaled(*parameter, gradient, square);
            }
            return;
        };
        for (((parameter, &gradient), square), velocity) in elements.zip(velocities.iter_mut()) {
            *velocity = momentum * *velocity + scaled(*parameter, gradient, square);
            *parameter += step_size * *velocity;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::optimizers::testing::follows_its_formula;

    #[test]
    fn rmsprop_follows_its_formula_with_and_without_momentum() {
        for (momentum, epsilon) in [(0.0, 1e-8), (0.9, 0.5)] {
            let alpha = 0.9;
            let rule = RmsProp {
                alpha,
                epsilon,
                momentum,
            };
            follows_its_formula(rule, |[square, velocity], element| {
                let gradient = element.gradient + element.decay * element.parameter;
                *square = alpha * *square + (1.0 - alpha) * gradient * gradient;
                *velocity = momentum * *velocity + gradient / (square.sqrt() + epsilon);
                element.parameter - element.learning_rate * *velocity
            });
        }
    }
}
