//! The context file: a cluster's API endpoints, its CA certificate and the user's token.
//!
//! `novacron-controlplane init` writes the first one as `admin.toml`. It holds a bearer token, so
//! it should be readable only by its owner.

pub(crate) mod endpoints;

use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use novacron_protocol::{DialAddress, UserId};
use serde::Deserialize;
use ureq::http::Uri;
use ureq::tls::Certificate;
use uuid::Uuid;

use crate::error::{CliError, CliResult};

/// API endpoints and credentials, loaded from the CLI's context file.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    /// API endpoints, in the order in which the client tries them. Never empty.
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) token: BearerToken,
    /// The cluster CA, which is the only trusted root.
    pub(crate) ca: Certificate<'static>,
}

/// The base URL of one member's API: `https://host:port`, without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint(String);

/// An API token. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct BearerToken(String);

/// On-disk form of [`Context`]. Unknown keys are ignored for forward compatibility; all three keys
/// are required, so typos are still detected.
#[derive(Deserialize)]
struct ContextFile {
    endpoints: Vec<String>,
    token: String,
    ca_pem: String,
}

impl Context {
    /// Loads the file at `path`. Non-empty `endpoints` override those in the file.
    pub(crate) fn load(path: &Path, endpoints: &[Endpoint]) -> CliResult<Self> {
        let text = fs::read_to_string(path).map_err(|error| unreadable(path, &error))?;
        Self::parse(path, &text, endpoints)
    }

    fn parse(path: &Path, text: &str, endpoints: &[Endpoint]) -> CliResult<Self> {
        let refuse = |why: String| {
            CliError::new(format!("{} is not a context file: {why}", path.display())).hint(
                "it needs the keys endpoints, token and ca_pem, as in the admin.toml that \
                 `novacron-controlplane init` writes",
            )
        };
        let file: ContextFile =
            toml::from_str(text).map_err(|error| refuse(error.message().to_owned()))?;
        let listed: Result<Vec<Endpoint>, String> =
            file.endpoints.iter().map(|text| text.parse()).collect();
        let listed = listed.map_err(refuse)?;
        let endpoints = if endpoints.is_empty() { listed } else { endpoints.to_vec() };
        if endpoints.is_empty() {
            return Err(refuse("it lists no endpoint".to_owned()));
        }
        let token = BearerToken::parse(&file.token)
            .ok_or_else(|| refuse("its token is empty or has invalid characters".to_owned()))?;
        let ca = Certificate::from_pem(file.ca_pem.as_bytes())
            .map_err(|_| refuse("its ca_pem is not a PEM certificate".to_owned()))?;
        Ok(Self { endpoints, token, ca })
    }
}

/// Returns the path of the context file when neither `--config` nor `NOVACRON_CONFIG` is set.
pub(crate) fn default_path() -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?;
    Some(base.join("novacron/config.toml"))
}

fn unreadable(path: &Path, error: &io::Error) -> CliError {
    match error.kind() {
        io::ErrorKind::NotFound => missing(path),
        io::ErrorKind::PermissionDenied => {
            CliError::new(format!("no permission to read the context file {}", path.display()))
                .hint("ask a cluster admin for your own user and context file")
        }
        _ => CliError::new(format!("cannot read the context file {}: {error}", path.display())),
    }
}

fn missing(path: &Path) -> CliError {
    CliError::new(format!("there is no context file at {}", path.display())).hint(
        "copy the admin.toml written by `novacron-controlplane init` to that path, or select \
         a file with --config or NOVACRON_CONFIG",
    )
}

impl Endpoint {
    pub(crate) fn of(addr: &DialAddress) -> Self {
        Self(format!("https://{addr}"))
    }
}

impl std::str::FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let refuse = |why: &str| format!("the endpoint `{text}` {why}");
        let uri: Uri = text.parse().map_err(|_| refuse("is not a URL"))?;
        if uri.scheme_str() != Some("https") {
            return Err(refuse("does not begin with https://"));
        }
        if uri.host().is_none_or(str::is_empty) || !matches!(uri.path(), "" | "/") {
            return Err(refuse("is not of the form https://host:port"));
        }
        if uri.query().is_some() || text.contains('@') {
            return Err(refuse("must contain only a host and a port"));
        }
        Ok(Self(text.trim_end_matches('/').to_owned()))
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl BearerToken {
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        plain.then(|| Self(text.to_owned()))
    }

    /// Extracts the user ID from a token of the form `nc_<user id>_<secret>`.
    pub(crate) fn user(&self) -> Option<UserId> {
        let (user, _) = self.0.strip_prefix("nc_")?.split_once('_')?;
        Uuid::try_parse(user).ok().map(UserId::from_uuid)
    }

    /// The value of the `Authorization` header.
    pub(crate) fn header(&self) -> String {
        format!("Bearer {}", self.0)
    }
}

impl std::fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BearerToken(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(endpoints: &str, token: &str) -> String {
        let ca = rcgen::generate_simple_self_signed(vec!["ca".to_owned()]).unwrap().cert.pem();
        format!(
            "endpoints = [{endpoints}]\ntoken = \"{token}\"\nca_pem = \"\"\"\n{ca}\"\"\"\nnewer = 1\n"
        )
    }

    fn parse(text: &str, endpoints: &[Endpoint]) -> CliResult<Context> {
        Context::parse(Path::new("admin.toml"), text, endpoints)
    }

    #[test]
    fn context_keeps_endpoint_order_and_redacts_the_token() {
        let text = text(r#""https://10.0.0.1:7411", "https://[::1]:7411/""#, "secret-token");
        let context = parse(&text, &[]).unwrap();
        let endpoints: Vec<String> = context.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["https://10.0.0.1:7411", "https://[::1]:7411"]);
        assert_eq!(context.token.header(), "Bearer secret-token");
        assert!(!format!("{context:?}").contains("secret-token"));
    }

    #[test]
    fn endpoint_option_overrides_the_file() {
        let other: Endpoint = "https://127.0.0.1:1".parse().unwrap();
        let context = parse(&text(r#""https://a:1""#, "t"), std::slice::from_ref(&other)).unwrap();
        assert_eq!(context.endpoints, [other]);
    }

    #[test]
    fn invalid_context_is_rejected_with_the_cause() {
        for (text, cause) in [
            (text("", "t"), "lists no endpoint"),
            (text(r#""http://a:1""#, "t"), "does not begin with https://"),
            (text(r#""https://a:1/api""#, "t"), "not of the form https://host:port"),
            (text(r#""https://u@a:1""#, "t"), "only a host and a port"),
            (text(r#""https://a:1""#, ""), "token is empty"),
            (text(r#""https://a:1""#, "a b"), "has invalid characters"),
            ("endpoints = []".to_owned(), "missing field `token`"),
            ("endpoints = []\ntoken = ''\nca_pem = ''".to_owned(), "lists no endpoint"),
            ("?".to_owned(), "is not a context file"),
        ] {
            let failure = parse(&text, &[]).unwrap_err().to_string();
            assert!(failure.contains(cause), "{failure}");
        }
    }

    #[test]
    fn missing_context_hints_at_init() {
        let dir = tempfile::tempdir().unwrap();
        let failure = Context::load(&dir.path().join("none.toml"), &[]).unwrap_err();
        let text = failure.render(str::to_owned).unwrap();
        assert!(text.contains("novacron-controlplane init"), "{text}");
    }
}
