//! The metrics of a node as OTLP has them, made from what `/metrics` says: so there is one list of
//! them, and both say the same.

use super::messages::{
    CUMULATIVE, Data, Gauge, Histogram, HistogramDataPoint, KeyValue, Metric, Number,
    NumberDataPoint, Sum, attribute,
};

/// When the counting began and when this was read, in nanoseconds since 1970.
#[derive(Clone, Copy)]
pub(super) struct Period {
    pub(super) begun: u64,
    pub(super) read: u64,
}

/// One line with a value.
struct Sample<'t> {
    /// What follows the name of the metric: `_total`, `_sum`, `_count`, `_bucket` or nothing.
    suffix: &'t str,
    labels: Vec<(&'t str, String)>,
    value: &'t str,
}

/// Translates all metrics in OpenMetrics' text format.
pub(super) fn figures(text: &str, period: Period) -> Vec<Metric> {
    let mut metrics = Vec::new();
    let mut about = "";
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let comment = line.strip_prefix("# ").unwrap_or_default();
        match comment.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["HELP", _, text] => about = text,
            ["TYPE", name, kind] => {
                let mut samples = Vec::new();
                while let Some(line) = lines.next_if(|line| !line.starts_with('#')) {
                    samples.extend(sample(line, name));
                }
                metrics.push(Metric {
                    name: name.to_owned(),
                    description: about.to_owned(),
                    data: Some(data(kind, &samples, period)),
                });
            }
            _ => {}
        }
    }
    metrics
}

fn sample<'t>(line: &'t str, name: &str) -> Option<Sample<'t>> {
    let rest = line.strip_prefix(name)?;
    let (suffix, mut rest) = rest.split_at(rest.find(['{', ' '])?);
    let mut labels = Vec::new();
    // Each begins behind a brace or a comma.
    while let Some((key, behind)) = rest
        .strip_prefix(['{', ','])
        .and_then(|it| it.split_once("=\""))
    {
        let (value, behind) = quoted(behind)?;
        labels.push((key, value));
        rest = behind;
    }
    let value = rest.trim_start_matches('}').trim_start();
    Some(Sample {
        suffix,
        labels,
        value,
    })
}

/// A text up to its closing quote, and what follows that.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((place, character)) = characters.next() {
        match character {
            '"' => return Some((value, &text[place + 1..])),
            '\\' => value.push(match characters.next()?.1 {
                'n' => '\n',
                other => other,
            }),
            other => value.push(other),
        }
    }
    None
}

fn data(kind: &str, samples: &[Sample<'_>], period: Period) -> Data {
    match kind {
        "counter" => Data::Sum(Sum {
            data_points: numbers(samples, period),
            aggregation_temporality: CUMULATIVE,
            is_monotonic: true,
        }),
        "histogram" => Data::Histogram(Histogram {
            data_points: distributions(samples, period),
            aggregation_temporality: CUMULATIVE,
        }),
        _ => Data::Gauge(Gauge {
            data_points: numbers(samples, period),
        }),
    }
}

fn numbers(samples: &[Sample<'_>], period: Period) -> Vec<NumberDataPoint> {
    let points = samples.iter().map(|sample| {
        let whole = sample.value.parse().map(Number::Int);
        let broken = || sample.value.parse().map(Number::Double);
        NumberDataPoint {
            attributes: attributes(&sample.labels),
            start_time_unix_nano: period.begun,
            time_unix_nano: period.read,
            value: whole.ok().or_else(|| broken().ok()),
        }
    });
    points.collect()
}

/// The lines of one distribution follow each other, its buckets by their bounds.
fn distributions(samples: &[Sample<'_>], period: Period) -> Vec<HistogramDataPoint> {
    let mut points: Vec<HistogramDataPoint> = Vec::new();
    for sample in samples {
        let (bound, labels): (Vec<_>, Vec<_>) = sample
            .labels
            .iter()
            .cloned()
            .partition(|(key, _)| *key == "le");
        let attributes = attributes(&labels);
        if points
            .last()
            .is_none_or(|last| last.attributes != attributes)
        {
            points.push(HistogramDataPoint {
                attributes,
                start_time_unix_nano: period.begun,
                time_unix_nano: period.read,
                ..HistogramDataPoint::default()
            });
        }
        let point = points.last_mut().expect("there is one by now");
        let count = || sample.value.parse().unwrap_or(0_u64);
        match sample.suffix {
            "_count" => point.count = count(),
            "_sum" => point.sum = sample.value.parse().ok(),
            _ => {
                // Prometheus counts in each what is in the ones before as well.
                let before = point.bucket_counts.iter().sum();
                point.bucket_counts.push(count().saturating_sub(before));
                let bound = bound.first().and_then(|(_, bound)| bound.parse().ok());
                point
                    .explicit_bounds
                    .extend(bound.filter(|it: &f64| it.is_finite()));
            }
        }
    }
    points
}

fn attributes(labels: &[(&str, String)]) -> Vec<KeyValue> {
    let attributes = labels.iter().map(|(key, value)| attribute(key, value));
    attributes.collect()
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::metrics::counter::ConstCounter;
    use prometheus_client::metrics::family::Family;
    use prometheus_client::metrics::gauge::{ConstGauge, Gauge as Measured};
    use prometheus_client::metrics::histogram::Histogram as Distribution;
    use prometheus_client::registry::Registry;

    use super::*;

    const PERIOD: Period = Period { begun: 1, read: 2 };

    fn translated(registry: &Registry) -> Vec<Metric> {
        let mut text = String::new();
        encode(&mut text, registry).unwrap();
        figures(&text, PERIOD)
    }

    #[test]
    fn numbers_keep_their_kind_and_labels_their_text() {
        let mut registry = Registry::with_prefix("p");
        registry.register("c", "What is counted", ConstCounter::new(7_u64));
        registry.register("g", "What is measured", ConstGauge::new(0.5));
        let family = Family::<Vec<(String, String)>, Measured>::default();
        let odd = "a\"b\\c,d={e} \n".to_owned();
        let labels = vec![
            ("x".to_owned(), odd.clone()),
            ("y".to_owned(), String::new()),
        ];
        family.get_or_create(&labels).set(3);
        registry.register("f", "With labels", family);
        let metrics = translated(&registry);
        let named = metrics
            .iter()
            .map(|it| (it.name.as_str(), it.description.as_str()));
        let expected = [
            ("p_c", "What is counted."),
            ("p_g", "What is measured."),
            ("p_f", "With labels."),
        ];
        assert_eq!(named.collect::<Vec<_>>(), expected);
        let point = |value, attributes| NumberDataPoint {
            attributes,
            start_time_unix_nano: 1,
            time_unix_nano: 2,
            value: Some(value),
        };
        let (whole, broken) = (Number::Int, Number::Double);
        let sum = Sum {
            data_points: vec![point(whole(7), Vec::new())],
            aggregation_temporality: CUMULATIVE,
            is_monotonic: true,
        };
        assert_eq!(metrics[0].data, Some(Data::Sum(sum)));
        let gauge = |data_points| Some(Data::Gauge(Gauge { data_points }));
        assert_eq!(metrics[1].data, gauge(vec![point(broken(0.5), Vec::new())]));
        let labels = vec![attribute("x", &odd), attribute("y", "")];
        assert_eq!(metrics[2].data, gauge(vec![point(whole(3), labels)]));
    }

    #[test]
    fn buckets_are_counted_apart() {
        let mut registry = Registry::default();
        let new = || Distribution::new([1.0, 2.0]);
        let family = Family::<Vec<(String, String)>, Distribution, _>::new_with_constructor(new);
        for (route, values) in [("a", &[0.5, 0.5, 1.5, 9.0][..]), ("b", &[])] {
            let labels = vec![("route".to_owned(), route.to_owned())];
            let distribution = family.get_or_create(&labels);
            values.iter().for_each(|value| distribution.observe(*value));
        }
        registry.register("h", "How long", family);
        let Some(Data::Histogram(histogram)) = translated(&registry)[0].data.clone() else {
            panic!("it is no histogram");
        };
        let mut points = histogram.data_points;
        points.sort_by_key(|point| point.count);
        assert_eq!(points.len(), 2);
        assert_eq!(points[0].attributes, [attribute("route", "b")]);
        assert_eq!(
            (points[0].count, &points[0].bucket_counts[..]),
            (0, &[0, 0, 0][..])
        );
        assert_eq!(points[1].attributes, [attribute("route", "a")]);
        assert_eq!((points[1].count, points[1].sum), (4, Some(11.5)));
        assert_eq!(points[1].bucket_counts, [2, 1, 1]);
        assert_eq!(points[1].explicit_bounds, [1.0, 2.0]);
    }
}
