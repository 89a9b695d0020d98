//! Infrastructure shared by the benchmarks: processes, clients, load generation and reports.

pub(crate) mod api;
pub(crate) mod chart;
pub(crate) mod http;
pub(crate) mod load;
pub(crate) mod machine;
pub(crate) mod plain;
pub(crate) mod program;
pub(crate) mod report;
pub(crate) mod samples;
pub(crate) mod usage;
pub(crate) mod workspace;

/// Prints a progress message to stderr.
pub(crate) fn progress(text: &str) {
    eprintln!("bench: {text}");
}

/// Parses a `KEY=VALUE` command-line argument.
pub(crate) fn parse_variable(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
