//! Evaluates the probes of a drill's hypothesis through the API.

use novacron_api::host::HostView;
use novacron_api::member::MemberView;
use novacron_api::vm::VmView;
use novacron_client::Client;
use novacron_protocol::Labels;
use novacron_protocol::host::Connectivity;
use novacron_protocol::metrics::query::{QUERY_WINDOW_MS_DEFAULT, QueryResult};
use novacron_protocol::vm::VmStatus;

use super::file::ProbeCheck;
use crate::error::{CliError, CliResult};

/// Maximum number of unhealthy objects that a failure names.
const NAMED_MAX: usize = 3;

/// Runs one check. The error says why it failed.
pub(super) fn check(client: &Client, check: &ProbeCheck) -> CliResult {
    match check {
        ProbeCheck::Leader {} => Ok(client.list::<MemberView>("/members").map(drop)?),
        ProbeCheck::MembersReachable { min } => {
            let members = client.list::<MemberView>("/members")?.view;
            let problem = |it: &MemberView| {
                it.unreachable_since.map(|_| format!("{} is unreachable", it.meta.name))
            };
            require_healthy("members are reachable", *min, members.iter().map(problem))
        }
        ProbeCheck::HostsConnected { selector, min } => {
            let hosts = client.list::<HostView>(&selected("/hosts", selector))?.view;
            let problem = |it: &HostView| {
                (it.connectivity != Connectivity::Connected)
                    .then(|| format!("{} is {}", it.meta.name, it.connectivity.as_str()))
            };
            require_healthy("hosts are connected", *min, hosts.iter().map(problem))
        }
        ProbeCheck::VmsRunning { selector, min } => {
            let vms = client.list::<VmView>(&selected("/vms", selector))?.view;
            let problem = |it: &VmView| {
                (it.state != VmStatus::Running).then(|| format!("{} is {}", it.meta.name, it.state))
            };
            require_healthy("VMs are running", *min, vms.iter().map(problem))
        }
        ProbeCheck::Metric { query, min, max } => {
            let mut parameters = query.parameters();
            let since_ms = query.window_ms.unwrap_or(QUERY_WINDOW_MS_DEFAULT);
            parameters.push(("since_ms", since_ms.to_string()));
            let result = client.get(&with_query("/metrics/query", parameters))?.view;
            require_within(&query.metric, &result, *min, *max)
        }
    }
}

fn selected(path: &str, selector: &Labels) -> String {
    with_query(path, selector.iter().map(|(key, value)| ("label", format!("{key}={value}"))))
}

fn with_query(path: &str, parameters: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let encode =
        |(name, value): (&str, String)| format!("{name}={}", novacron_client::encode(&value));
    let pairs: Vec<String> = parameters.into_iter().map(encode).collect();
    if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) }
}

/// Requires `min` healthy objects, or else all of them and at least one. `problems` has one item
/// for each object, which is `None` if it is healthy.
fn require_healthy(
    condition: &str,
    min: Option<usize>,
    problems: impl ExactSizeIterator<Item = Option<String>>,
) -> CliResult {
    let all = problems.len();
    let problems: Vec<String> = problems.flatten().collect();
    let (healthy, min) = (all - problems.len(), min.unwrap_or(all.max(1)));
    if healthy >= min {
        return Ok(());
    }
    let named: String = problems.iter().take(NAMED_MAX).map(|it| format!("; {it}")).collect();
    Err(CliError::new(format!("{healthy} of {all} {condition}, expected at least {min}{named}")))
}

fn require_within(
    metric: &str,
    result: &QueryResult,
    min: Option<f64>,
    max: Option<f64>,
) -> CliResult {
    if result.series.is_empty() {
        return Err(CliError::new(format!("{metric} has no samples")));
    }
    for series in &result.series {
        for &value in series.values.iter().flatten() {
            let bound = match (min, max) {
                (Some(min), _) if value < min => format!("at least {min}"),
                (_, Some(max)) if value > max => format!("at most {max}"),
                _ => continue,
            };
            let labels: String = series.labels.iter().map(|(k, v)| format!(" {k}={v}")).collect();
            return Err(CliError::new(format!("{metric}{labels} is {value}, expected {bound}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use novacron_protocol::metrics::query::ResultSeries;

    use super::*;

    #[test]
    fn probe_that_selects_nothing_fails() {
        assert!(require_healthy("VMs are running", None, std::iter::empty()).is_err());
        assert!(require_within("load", &QueryResult::default(), None, Some(1.0)).is_err());
    }

    #[test]
    fn failure_names_the_unhealthy_objects() {
        let problems = || [None, Some("h2 is down".to_owned())].into_iter();
        assert!(require_healthy("hosts are connected", Some(1), problems()).is_ok());
        assert_eq!(
            require_healthy("hosts are connected", None, problems()).unwrap_err().to_string(),
            "1 of 2 hosts are connected, expected at least 2; h2 is down"
        );
    }

    #[test]
    fn metric_bounds_are_inclusive() {
        let labels = [("host".to_owned(), "h1".to_owned())].into();
        let series = vec![ResultSeries { labels, values: vec![Some(2.0)] }];
        let result = QueryResult { series, ..QueryResult::default() };
        let check = |min, max| require_within("load", &result, min, max).map_err(|e| e.to_string());
        assert_eq!(check(Some(2.0), Some(2.0)), Ok(()));
        assert_eq!(check(None, Some(1.5)).unwrap_err(), "load host=h1 is 2, expected at most 1.5");
        assert_eq!(check(Some(3.0), None).unwrap_err(), "load host=h1 is 2, expected at least 3");
    }
}
