//! Troubleshooting hints for failed API requests.

use novacron_api::{Problem, ProblemCode};
use novacron_client::{ClientError, ConnectionError, EndpointError};

use crate::error::CliError;

fn hint(error: &ClientError) -> Option<String> {
    match error {
        ClientError::Unreachable { faults } => Some(unreachable_hint(faults).to_owned()),
        ClientError::Rejected(problem) => {
            problem_hint(problem).map(str::to_owned).or_else(|| problem.hint.clone())
        }
        ClientError::Local { hint, .. } => hint.clone(),
        ClientError::Malformed { .. } => {
            Some("the member may run a different release; check with `novacron doctor`".to_owned())
        }
    }
}

impl From<CliError> for ClientError {
    fn from(error: CliError) -> Self {
        Self::Local { cause: error.to_string(), hint: error.hint_text().map(str::to_owned) }
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        let failure = match &error {
            ClientError::Rejected(problem) => from_problem(problem, error.to_string()),
            _ => Self::new(error.to_string()),
        };
        match hint(&error) {
            Some(hint) => failure.hint(hint),
            None => failure,
        }
    }
}

/// Converts an API error response to a CLI error, naming invalid fields by dotted path
/// (`spec.memory`). A single field error is omitted if the main message already contains it.
fn from_problem(problem: &Problem, cause: String) -> CliError {
    let field = |pointer: &str| pointer.trim_start_matches('/').replace('/', ".");
    match &problem.errors[..] {
        [only] if cause.contains(&only.message) => {
            CliError::new(cause.replace(&only.pointer, &field(&only.pointer)))
        }
        errors => {
            let fields = errors.iter().map(|error| (field(&error.pointer), error.message.clone()));
            CliError::new(cause).fields(fields.collect())
        }
    }
}

/// Returns a troubleshooting hint for a connection error.
pub(crate) fn connection_hint(error: &ConnectionError) -> &'static str {
    match error {
        ConnectionError::UntrustedCertificate => {
            "this context file may belong to another or a recreated cluster; use the \
                 cluster's current admin.toml"
        }
        ConnectionError::CertificateTime => "compare the clocks of this machine and the members",
        ConnectionError::WrongAddress => "use the API address shown by `novacron member list`",
        _ => "check that novacron-controlplane is running and that its API port is reachable",
    }
}

/// Returns a troubleshooting hint for an unreachable cluster: a specific one if all endpoints
/// failed the same way, otherwise a pointer to `novacron doctor`.
fn unreachable_hint(faults: &[EndpointError]) -> &'static str {
    match faults {
        [first, rest @ ..] if rest.iter().all(|fault| fault.reason == first.reason) => {
            connection_hint(&first.reason)
        }
        _ => "`novacron doctor` checks each endpoint",
    }
}

/// Returns a troubleshooting hint for CLI users, if one exists for `problem`. It replaces the API's
/// own hint, which is written for direct HTTP clients.
fn problem_hint(problem: &Problem) -> Option<&'static str> {
    const HINTS: [(ProblemCode, &str); 5] = [
        (ProblemCode::Unauthenticated, "run `novacron login`, or ask an admin for new credentials"),
        (
            ProblemCode::Unavailable,
            "run `novacron doctor` to diagnose, or use `--stale` to read without a leader",
        ),
        (ProblemCode::NotLeader, "run `novacron doctor` to diagnose"),
        (ProblemCode::NotConnected, "`novacron host list` shows which hosts are connected"),
        (ProblemCode::NoSuchRoute, "the member may run an older release than this CLI"),
    ];
    HINTS.iter().find(|(code, _)| problem.is(*code)).map(|(_, hint)| *hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(problem: Problem) -> String {
        let failure = CliError::from(ClientError::Rejected(Box::new(problem)));
        failure.render(str::to_owned).unwrap()
    }

    #[test]
    fn problem_renders_detail_and_fields() {
        let problem = Problem::new(ProblemCode::InvalidRequest, "the request has 2 invalid fields")
            .on("/spec/memory", "must be 16 MiB to 16 TiB, not 1 B")
            .on("/name", "a name needs at least one character");
        insta::assert_snapshot!(render(problem), @r"
        error: the request has 2 invalid fields
          spec.memory: must be 16 MiB to 16 TiB, not 1 B
          name: a name needs at least one character
        ");
    }

    #[test]
    fn single_field_error_is_not_repeated() {
        let message = "must be 16 MiB to 16 TiB, not 1 B";
        let detail = format!("/spec/memory: {message}");
        let problem = Problem::new(ProblemCode::InvalidRequest, detail).on("/spec/memory", message);
        assert_eq!(render(problem), format!("error: spec.memory: {message}\n"));
    }

    #[test]
    fn internal_error_includes_request_id() {
        let problem = Problem {
            request_id: "r-17".to_owned(),
            ..Problem::new(ProblemCode::Internal, "internal error")
        }
        .hint("report it with the request id");
        insta::assert_snapshot!(render(problem), @r"
        error: internal error (request r-17)
        hint: report it with the request id
        ");
    }

    #[test]
    fn cli_hint_overrides_api_hint() {
        let problem = Problem::new(ProblemCode::Unavailable, "no leader").hint("same key");
        insta::assert_snapshot!(render(problem), @r"
        error: no leader
        hint: run `novacron doctor` to diagnose, or use `--stale` to read without a leader
        ");
        let problem = Problem::new(ProblemCode::Forbidden, "").hint("be an admin");
        insta::assert_snapshot!(render(problem), @r"
        error: The user's role does not allow this
        hint: be an admin
        ");
    }

    #[test]
    fn unreachable_error_lists_each_endpoint() {
        let fault =
            |endpoint: &str, reason| EndpointError { endpoint: endpoint.parse().unwrap(), reason };
        let faults = vec![
            fault("https://10.0.0.1:7411", ConnectionError::ConnectionRefused),
            fault("https://10.0.0.2:7411", ConnectionError::TimedOut),
        ];
        let failure = CliError::from(ClientError::Unreachable { faults });
        insta::assert_snapshot!(failure.render(str::to_owned).unwrap(), @r"
        error: cannot reach any member (https://10.0.0.1:7411: connection refused; https://10.0.0.2:7411: timed out)
        hint: `novacron doctor` checks each endpoint
        ");
    }
}
