//! Parameters of adaptive load balancing, validated once.

pub use state::config::LoadBalanceAlgorithm as Algorithm;

use state::config::Config;

/// Settings of `load_balance_algorithm` and `ai_*`; doc/ref/configuration.md describes their effect.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AdaptiveSettings {
    pub(super) algorithm: Algorithm,
    /// Part of the choices that may explore a node without recent measurements.
    pub(super) exploration: f32,
    /// Time constant with which measurements decay, in microseconds.
    pub(super) time_constant: f32,
    /// Exponents of the three factors of a score; 1 each by default.
    pub(super) powers: Powers,
    learning_rate: f64,
}

/// Exponents of the factors of a score.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Powers {
    pub(super) health: f32,
    pub(super) latency: f32,
    pub(super) load: f32,
}

impl Default for AdaptiveSettings {
    fn default() -> AdaptiveSettings {
        AdaptiveSettings::new(Algorithm::Adaptive, 0.01, 0.1, [0.4, 0.3, 0.3])
    }
}

impl From<&Config> for AdaptiveSettings {
    fn from(config: &Config) -> AdaptiveSettings {
        let weights = [config.ai_health_weight, config.ai_response_time_weight, config.ai_load_weight];
        let learning = config.ai_learning_rate;
        let exploration = config.ai_exploration_rate;
        AdaptiveSettings::new(config.balance_algorithm(), learning, exploration, weights)
    }
}

impl AdaptiveSettings {
    /// Creates settings from the parameters; values out of range are clamped.
    ///
    /// These are `ai_learning_rate` (0.001 to 0.1; the time constant is 0.1 s divided by it),
    /// `ai_exploration_rate` (0 to 0.5), and the weights `ai_health_weight`, `ai_response_time_weight` and
    /// `ai_load_weight` (0 to 1, relative to their defaults 0.4, 0.3, 0.3).
    pub fn new(
        algorithm: Algorithm,
        learning_rate: f64,
        exploration_rate: f64,
        [health, response_time, load]: [f64; 3],
    ) -> AdaptiveSettings {
        let learning_rate = clamp(learning_rate, 0.001, 0.1);
        let power = |weight: f64, default: f64| (clamp(weight, 0.0, 1.0) / default) as f32;
        AdaptiveSettings {
            algorithm,
            exploration: clamp(exploration_rate, 0.0, 0.5) as f32,
            time_constant: (100_000.0 / learning_rate) as f32,
            powers: Powers {
                health: power(health, 0.4),
                latency: power(response_time, 0.3),
                load: power(load, 0.3),
            },
            learning_rate,
        }
    }

    /// True if nodes are chosen by their load or latency, so that statements must be measured.
    pub fn must_measure_statements(&self) -> bool {
        self.algorithm != Algorithm::WeightedRandom
    }

    /// Returns `load_balance_algorithm`.
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// Returns `ai_learning_rate`, clamped to its range.
    pub fn learning_rate(&self) -> f64 {
        self.learning_rate
    }

    /// Returns `ai_exploration_rate`, clamped to its range.
    pub fn exploration_rate(&self) -> f64 {
        f64::from(self.exploration)
    }

    /// Returns the time constant for sudden changes of a node, in microseconds.
    pub(super) fn short_time_constant(&self) -> f32 {
        self.time_constant / 10.0
    }
}

/// Clamps `value` to `low..=high`; NaN becomes `low`.
fn clamp(value: f64, low: f64, high: f64) -> f64 {
    if value.is_nan() { low } else { value.clamp(low, high) }
}
