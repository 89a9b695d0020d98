//! JSON request and response types of the admin API.
//!
//! The API server and the CLI share these types, and the OpenAPI document, which lists all routes,
//! is generated from them. Requests reject unknown fields. Responses may gain fields, so clients
//! must ignore unknown ones.
//!
//! Path parameters accept an id or a full name. Lists accept `limit` and `page_token`. Every `GET`
//! accepts `consistency=linearizable` (the default), `leader` or `stale`.

pub mod alert;
pub mod backup;
pub mod blob;
pub mod blueprint;
pub mod bounds;
pub mod claim;
pub mod cluster;
pub mod drain;
pub mod dwcp;
pub mod event;
pub mod federation;
pub mod group;
pub mod ha;
pub mod host;
pub mod identity;
pub mod image;
pub mod import;
pub mod member;
pub mod metrics;
pub mod migration;
pub mod network;
pub mod operation;
pub mod page;
pub mod page_token;
pub mod pool;
pub mod power;
pub mod problem;
pub mod repository;
pub mod resource;
pub mod schedule;
pub mod scheduling;
pub mod search;
pub mod site;
pub mod site_credential;
pub mod token;
pub mod trash;
pub mod user;
pub mod vm;
pub mod volume;

pub use self::page::Page;
pub use self::problem::{FieldError, Problem, ProblemCode};

/// Prefix of every API path except `/health*` and `/metrics`.
pub const PREFIX: &str = "/api/v1";

/// Request header that makes retries idempotent: 1 to [`novacron_protocol::limits::IDEMPOTENCY_KEY_LEN_MAX`]
/// printable ASCII characters.
pub const IDEMPOTENCY_KEY_HEADER: &str = "idempotency-key";
/// Header that identifies a request in responses, problem details and logs.
pub const REQUEST_ID_HEADER: &str = "x-request-id";
/// Response header with the Raft log index of the state that was read.
pub const INDEX_HEADER: &str = "x-novacron-index";
/// Response header with the name of the peer cluster that handled a forwarded request.
pub const CLUSTER_HEADER: &str = "novacron-cluster";
/// Response header with the milliseconds since the responding member's last contact with a leader.
pub const STALENESS_HEADER: &str = "x-novacron-staleness-ms";
