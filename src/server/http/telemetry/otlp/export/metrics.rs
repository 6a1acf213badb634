//! Converts the Prometheus registry to OTLP, so that both report the same metrics.

use std::ops::Range;
use std::time::SystemTime;

use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, Sum,
};
use prometheus_client::encoding::prometheus_protobuf::{encode, prometheus_data_model as model};
use prometheus_client::registry::Registry;

use super::values::{attribute, unix_ns};

/// `period` runs from the start of the process to the collection of the values.
pub(super) fn convert(registry: &Registry, period: &Range<SystemTime>) -> Vec<Metric> {
    let families = encode(registry).expect("labels are strings and numbers, which always encode");
    let metrics = families.iter().map(|family| {
        let series = family.metric.iter();
        let numbers = || {
            series
                .clone()
                .map(|metric| number_point(metric, period))
                .collect()
        };
        let aggregation_temporality = AggregationTemporality::Cumulative.into();
        let (name, data) = match family.r#type() {
            // The suffix is Prometheus' convention; a collector adds it back when it needs it.
            model::MetricType::Counter => (
                family.name.strip_suffix("_total").unwrap_or(&family.name),
                Data::Sum(Sum {
                    data_points: numbers(),
                    aggregation_temporality,
                    is_monotonic: true,
                }),
            ),
            model::MetricType::Histogram => (
                family.name.as_str(),
                Data::Histogram(Histogram {
                    data_points: series
                        .filter_map(|metric| histogram_point(metric, period))
                        .collect(),
                    aggregation_temporality,
                }),
            ),
            _ => (
                family.name.as_str(),
                Data::Gauge(Gauge {
                    data_points: numbers(),
                }),
            ),
        };
        Metric {
            name: name.to_owned(),
            description: family.help.clone(),
            data: Some(data),
            ..Metric::default()
        }
    });
    metrics.collect()
}

fn number_point(series: &model::Metric, period: &Range<SystemTime>) -> NumberDataPoint {
    let counter = series.counter.as_ref().map(|counter| counter.value);
    let gauge = series.gauge.as_ref().map(|gauge| gauge.value);
    NumberDataPoint {
        attributes: attributes(series),
        start_time_unix_nano: unix_ns(period.start),
        time_unix_nano: unix_ns(period.end),
        value: counter.or(gauge).map(Value::AsDouble),
        ..NumberDataPoint::default()
    }
}

fn histogram_point(
    series: &model::Metric,
    period: &Range<SystemTime>,
) -> Option<HistogramDataPoint> {
    let histogram = series.histogram.as_ref()?;
    // Prometheus' buckets are cumulative and OTLP's are not.
    let counts = histogram.bucket.iter().scan(0, |below, bucket| {
        Some(bucket.cumulative_count - std::mem::replace(below, bucket.cumulative_count))
    });
    let bounds = histogram.bucket.iter().map(|bucket| bucket.upper_bound);
    Some(HistogramDataPoint {
        attributes: attributes(series),
        start_time_unix_nano: unix_ns(period.start),
        time_unix_nano: unix_ns(period.end),
        count: histogram.sample_count,
        sum: Some(histogram.sample_sum),
        bucket_counts: counts.collect(),
        explicit_bounds: bounds.filter(|bound| bound.is_finite()).collect(),
        ..HistogramDataPoint::default()
    })
}

fn attributes(series: &model::Metric) -> Vec<KeyValue> {
    let labels = series.label.iter();
    labels
        .map(|label| attribute(&label.name, &label.value))
        .collect()
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::ConstCounter;
    use prometheus_client::metrics::family::Family;
    use prometheus_client::metrics::gauge::ConstGauge;
    use prometheus_client::metrics::histogram;

    use super::*;

    #[test]
    fn conversion_keeps_types_values_and_labels() {
        let mut registry = Registry::with_prefix("p");
        registry.register("c", "A counter", ConstCounter::new(7_u64));
        registry.register("g", "A gauge", ConstGauge::new(0.5));
        let new = || histogram::Histogram::new([1.0, 2.0]);
        let family = Family::<Vec<(String, String)>, _, _>::new_with_constructor(new);
        let labels = vec![("route".to_owned(), "a\"b".to_owned())];
        for value in [0.5, 0.5, 1.5, 9.0] {
            family.get_or_create(&labels).observe(value);
        }
        registry.register("h", "A histogram", family);

        let metrics = convert(&registry, &(SystemTime::UNIX_EPOCH..SystemTime::now()));
        let names: Vec<_> = metrics.iter().map(|metric| metric.name.as_str()).collect();
        assert_eq!(names, ["p_c", "p_g", "p_h"]);
        let data: Vec<_> = metrics
            .into_iter()
            .filter_map(|metric| metric.data)
            .collect();
        let [
            Data::Sum(sum),
            Data::Gauge(gauge),
            Data::Histogram(histogram),
        ] = &data[..]
        else {
            panic!("wrong types: {data:?}");
        };
        assert_eq!(sum.data_points[0].value, Some(Value::AsDouble(7.0)));
        assert_eq!(gauge.data_points[0].value, Some(Value::AsDouble(0.5)));
        let point = &histogram.data_points[0];
        assert_eq!(point.attributes, [attribute("route", "a\"b")]);
        assert_eq!((point.count, point.sum), (4, Some(11.5)));
        assert_eq!(point.bucket_counts, [2, 1, 1]);
        assert_eq!(point.explicit_bounds, [1.0, 2.0]);
    }
}
