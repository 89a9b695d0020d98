//! Queries of metric history, and their results.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, VariantArray};

use crate::{Bounded as _, UtcTime};

/// Maximum characters in a query's metric name, label names and label values.
pub const QUERY_TEXT_LEN_MAX: usize = 128;
/// Maximum number of matchers in a query, and of labels to group by.
pub const QUERY_LABELS_MAX: usize = 16;
/// Maximum number of values in a matcher.
pub const MATCHER_VALUES_MAX: usize = 256;

/// Maximum of [`SeriesQuery::top`].
pub const QUERY_TOP_MAX: u32 = 10_000;
/// Maximum window and step: ten years.
pub const QUERY_DURATION_MS_MAX: u64 = 3_650 * 86_400_000;
/// The window of a query that has no window, step or range: five minutes.
pub const QUERY_WINDOW_MS_DEFAULT: u64 = 300_000;

/// The labels of a series, by name.
pub type SeriesLabels = BTreeMap<String, String>;

/// A field of a query has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
#[error("{field}: {message}")]
pub struct InvalidQuery {
    pub field: String,
    pub message: String,
}

fn ensure(is_valid: bool, field: &str, message: impl fmt::Display) -> Result<(), InvalidQuery> {
    if is_valid {
        return Ok(());
    }
    Err(InvalidQuery { field: field.to_owned(), message: message.to_string() })
}

fn check_name(field: &str, name: &str) -> Result<(), InvalidQuery> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_./:-".contains(&byte);
    ensure(
        (1..=QUERY_TEXT_LEN_MAX).contains(&name.len()) && name.bytes().all(is_allowed),
        field,
        format_args!("a name must have 1 to {QUERY_TEXT_LEN_MAX} letters, digits or `_./:-`"),
    )
}

fn check_number(field: &str, number: Option<u64>, max: u64) -> Result<(), InvalidQuery> {
    let is_valid = number.is_none_or(|number| (1..=max).contains(&number));
    ensure(is_valid, field, format_args!("must be a number from 1 to {max}"))
}

/// Selects series by one label. A missing label has the empty value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LabelMatcher {
    pub label: String,
    /// The label must have one of these values.
    pub values: Vec<String>,
    /// Selects the series whose label has none of the values instead.
    #[serde(default)]
    pub negate: bool,
}

impl LabelMatcher {
    /// Creates the matcher `label=value`.
    pub fn is(label: &str, value: impl fmt::Display) -> Self {
        Self { label: label.to_owned(), values: vec![value.to_string()], negate: false }
    }

    pub fn matches(&self, labels: &SeriesLabels) -> bool {
        let value = labels.get(&self.label).map_or("", String::as_str);
        self.values.iter().any(|wanted| wanted == value) != self.negate
    }

    /// Checks the matcher's bounds.
    ///
    /// # Errors
    /// If the label name is invalid, or the values are missing, too many or too long, or start
    /// with a quote or the `~` of a regular expression.
    pub fn check(&self) -> Result<(), InvalidQuery> {
        check_name("matchers", &self.label)?;
        ensure(
            !self.values.iter().any(|value| value.starts_with(['"', '\'', '~'])),
            "matchers",
            "quotes and regular expressions are not supported; write label=value or label=a|b",
        )?;
        let breach =
            self.first_breach().map(|(field, message)| format!("a matcher's {field} {message}"));
        breach.map_or(Ok(()), |message| ensure(false, "matchers", message))
    }
}

impl FromStr for LabelMatcher {
    type Err = InvalidQuery;

    /// Parses `label=a|b` or `label!=a|b`.
    fn from_str(text: &str) -> Result<Self, InvalidQuery> {
        let parts = text.split_once('=');
        ensure(parts.is_some(), "matchers", "expected label=value, label=a|b or label!=value")?;
        let (label, values) = parts.unwrap_or_default();
        let matcher = Self {
            label: label.strip_suffix('!').unwrap_or(label).to_owned(),
            values: values.split('|').map(str::to_owned).collect(),
            negate: label.ends_with('!'),
        };
        matcher.check().map(|()| matcher)
    }
}

impl fmt::Display for LabelMatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = if self.negate { "!=" } else { "=" };
        write!(f, "{}{operator}{}", self.label, self.values.join("|"))
    }
}

/// Reduces the samples of one series in one window to a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(rename_all = "kebab-case")]
#[derive(Display, EnumString, VariantArray, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum WindowFunction {
    #[default]
    Last,
    Mean,
    Min,
    Max,
    Sum,
    Count,
    /// A counter's increase per second, corrected for resets. Needs two samples.
    Rate,
    /// A gauge's change per second, by least squares. Needs two samples.
    Slope,
    Percentile,
}

/// Combines the values that several series have at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, Display)]
#[serde(rename_all = "kebab-case")]
#[derive(EnumString, VariantArray, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum Aggregation {
    Sum,
    Mean,
    Min,
    Max,
    Count,
    Percentile,
}

/// Selects series of one metric, applies a function to each, then aggregates and ranks them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, Encode, Decode)]
#[serde(deny_unknown_fields)]
#[derive(utoipa::ToSchema)]
pub struct SeriesQuery {
    pub metric: String,
    /// A series must satisfy all matchers.
    #[serde(default)]
    pub matchers: Vec<LabelMatcher>,
    #[serde(default)]
    pub function: WindowFunction,
    /// Length of the window that ends at each point. Defaults to the step, or else the range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window_ms: Option<u64>,
    /// From 0 to 100, for the `percentile` function and aggregation. Defaults to 95.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 0, maximum = 100)]
    pub percentile: Option<f64>,
    /// Defaults to `sum` with `group_by`, and to no aggregation without.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aggregate: Option<Aggregation>,
    /// Series with the same values of these labels are aggregated together.
    #[serde(default)]
    pub group_by: Vec<String>,
    /// Keeps this many series: those whose points have the highest mean.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub top: Option<u32>,
}

// `check` rejects NaN, the only value that differs from itself.
impl Eq for SeriesQuery {}

impl SeriesQuery {
    /// Creates a query for all series of `metric`.
    pub fn new(metric: &str, function: WindowFunction) -> Self {
        Self { metric: metric.to_owned(), function, ..Self::default() }
    }

    /// Checks the bounds of all fields.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn check(&self) -> Result<(), InvalidQuery> {
        check_name("metric", &self.metric)?;
        self.first_breach()
            .map_or(Ok(()), |(field, message)| Err(InvalidQuery { field, message }))?;
        self.matchers.iter().try_for_each(LabelMatcher::check)?;
        self.group_by.iter().try_for_each(|label| check_name("group_by", label))?;
        let is_valid = self.percentile.is_none_or(|it| (0.0..=100.0).contains(&it));
        ensure(is_valid, "percentile", "must be a number from 0 to 100")
    }

    /// Returns the query as parameters of `GET /metrics/query`, not yet percent-encoded.
    pub fn parameters(&self) -> Vec<(&'static str, String)> {
        let list = |items: &[String]| (!items.is_empty()).then(|| items.join(","));
        let matchers: Vec<String> = self.matchers.iter().map(ToString::to_string).collect();
        let all = [
            ("metric", Some(self.metric.clone())),
            ("match", list(&matchers)),
            ("function", Some(self.function.to_string())),
            ("window_ms", self.window_ms.map(|it| it.to_string())),
            ("percentile", self.percentile.map(|it| it.to_string())),
            ("aggregate", self.aggregate.map(|it| it.to_string())),
            ("group_by", list(&self.group_by)),
            ("top", self.top.map(|it| it.to_string())),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

/// The times at which a query is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct QueryRange {
    pub start: UtcTime,
    pub end: UtcTime,
    /// Time between points, the first of which is at `start`. `None` gives one point, at `end`.
    pub step_ms: Option<u64>,
}

impl QueryRange {
    /// Checks the range's bounds.
    ///
    /// # Errors
    /// If the range ends before it starts, or the step is zero or too long.
    pub fn check(&self) -> Result<(), InvalidQuery> {
        ensure(self.start <= self.end, "start", "must not be after the end")?;
        check_number("step_ms", self.step_ms, QUERY_DURATION_MS_MAX)
    }
}

/// One series, or one group of aggregated series, in a query's result.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResultSeries {
    pub labels: BTreeMap<String, String>,
    /// One value for each of the result's `times_ms`; null where samples are missing.
    pub values: Vec<Option<f64>>,
}

/// Response to `GET /metrics/query`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct QueryResult {
    /// The time of each point, in milliseconds since the Unix epoch.
    pub times_ms: Vec<u64>,
    /// The series that have at least one value, ordered by labels or, with `top`, highest first.
    pub series: Vec<ResultSeries>,
    /// Whether some stored samples could not be read.
    pub partial: bool,
    /// Whether hourly roll-ups were used in place of expired samples.
    pub approximate: bool,
    /// The reasons for a partial result.
    pub warnings: Vec<String>,
}

/// A metric that has stored samples.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Serialize, Deserialize, Encode, Decode, utoipa::ToSchema)]
pub struct MetricInfo {
    pub name: String,
    /// `counter` or `gauge`.
    pub kind: String,
    pub help: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promql_matchers_are_refused_with_the_right_syntax() {
        for text in ["host=\"h1\"", "host!='h1'", "host=~h.*", "host!~h.*"] {
            let error = text.parse::<LabelMatcher>().unwrap_err();
            assert!(error.message.contains("label=a|b"), "{text}");
        }
    }

    #[test]
    fn matchers_round_trip_and_treat_a_missing_label_as_empty() {
        let labels = SeriesLabels::from([("vm".to_owned(), "web".to_owned())]);
        for (text, expected) in [
            ("vm=db|web", true),
            ("vm=we", false),
            ("vm!=db|web", false),
            ("site=", true),
            ("site!=", false),
            ("site!=a=b", true),
        ] {
            let matcher: LabelMatcher = text.parse().unwrap();
            assert_eq!((matcher.to_string().as_str(), matcher.matches(&labels)), (text, expected));
        }
        for bad in ["", "vm", "=a", "vm!!=a", &format!("vm={}", "|".repeat(MATCHER_VALUES_MAX))] {
            assert!(bad.parse::<LabelMatcher>().is_err(), "{bad}");
        }
    }
}
