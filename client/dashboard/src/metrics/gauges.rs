//! Collects the gauges of one scrape, and encodes them.

use std::collections::BTreeMap;

use prometheus::proto::{self, LabelPair, MetricFamily, MetricType};
use prometheus::{Encoder as _, TextEncoder};

/// A metric's name, its help text, and the function that reads its value.
pub(super) type Metric<T> = (&'static str, &'static str, fn(&T) -> f64);

/// The gauges of one scrape, by name.
///
/// The series are built directly, because the library's `GaugeVec` identifies a series by its
/// concatenated label values. It would merge user `ab` of team `c` with user `a` of team `bc`.
#[derive(Debug, Default)]
pub(super) struct Gauges(BTreeMap<String, MetricFamily>);

impl Gauges {
    /// Adds a gauge. Each series has one value for each of the `labels`. NaN means unknown, and
    /// produces no series.
    pub(super) fn add(
        &mut self,
        name: &str,
        help: &str,
        labels: &[&str],
        values: impl IntoIterator<Item = (Vec<String>, f64)>,
    ) {
        let known = values.into_iter().filter(|(_, value)| !value.is_nan());
        let values: BTreeMap<Vec<String>, f64> = known.collect();
        // The encoder rejects a gauge without series.
        if values.is_empty() {
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(MetricType::GAUGE);
        for (label_values, value) in values {
            let labels = labels.iter().copied().zip(label_values).collect();
            family.mut_metric().push(series(labels, value));
        }
        self.0.insert(name.to_owned(), family);
    }

    /// Adds a gauge for each metric, with one series per item. Every label holds the item's name.
    pub(super) fn add_all<T>(
        &mut self,
        labels: &[&str],
        metrics: &[Metric<T>],
        items: &[(String, &T)],
    ) {
        for (name, help, value) in metrics {
            let values = items
                .iter()
                .map(|(item, data)| (vec![item.clone(); labels.len()], value(data)));
            self.add(name, help, labels, values);
        }
    }

    pub(super) fn encode(self) -> Result<String, prometheus::Error> {
        let mut text = Vec::new();
        let families: Vec<MetricFamily> = self.0.into_values().collect();
        TextEncoder::new().encode(&families, &mut text)?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}

fn series(labels: BTreeMap<&str, String>, value: f64) -> proto::Metric {
    let pairs = labels.into_iter().map(|(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value);
        pair
    });
    let mut series = proto::Metric::default();
    let mut gauge = proto::Gauge::default();
    gauge.set_value(value);
    series.set_label(pairs.collect());
    series.set_gauge(gauge);
    series
}
