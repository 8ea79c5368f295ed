//! Reads single values from a replica's metrics in the Prometheus text format.

/// Returns the sum of metric `name` over the series that have all of `labels`, or `None` if no series
/// matches.
pub fn sum(page: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let series = page.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let (labelled, value) = match rest.strip_prefix('{') {
            Some(rest) => rest.rsplit_once('}')?,
            None => ("", rest),
        };
        // Requiring the space rejects other metrics whose names merely start with `name`.
        let value: f64 = value.strip_prefix(' ')?.trim().parse().ok()?;
        let has = |(label, wanted): &(&str, &str)| labelled.contains(&format!("{label}=\"{wanted}\""));
        labels.iter().all(has).then_some(value)
    });
    series.fold(None, |sum: Option<f64>, value| Some(sum.unwrap_or_default() + value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_the_sum_over_the_series_that_are_meant() {
        let page = "# HELP a x\n# TYPE a counter\na{of=\"x\",to=\"y\"} 2\na{of=\"z\"} 3\na_total 9\nb 1.5\n";
        assert_eq!(sum(page, "a", &[]), Some(5.0));
        assert_eq!(sum(page, "a", &[("of", "x")]), Some(2.0));
        assert_eq!(sum(page, "a", &[("of", "w")]), None);
        assert_eq!(sum(page, "b", &[]), Some(1.5));
        assert_eq!(sum(page, "c", &[]), None);
    }
}
