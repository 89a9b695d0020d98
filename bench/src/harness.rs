//! Infrastructure shared by the benchmarks: processes, clients, load generation and reports.

pub(crate) mod api;
pub(crate) mod http;
pub(crate) mod load;
pub(crate) mod machine;
pub(crate) mod plain;
pub(crate) mod program;
pub(crate) mod report;
pub(crate) mod samples;
pub(crate) mod usage;
pub(crate) mod workspace;
