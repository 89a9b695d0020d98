//! The context file: a cluster's API endpoints, its CA certificate and the user's token.
//!
//! `novacron-controlplane init` writes the first one as `admin.toml`. It holds a bearer token, so
//! it should be readable only by its owner.

pub(crate) mod edit;
pub(crate) mod endpoints;
pub(crate) mod named;

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use novacron_client::{BearerToken, Endpoint, trusted_roots};
use novacron_protocol::{Name, Timestamp};
use serde::Deserialize;
use ureq::tls::Certificate;

use crate::clock;
use crate::error::{CliError, CliResult};

/// API endpoints and credentials, loaded from the CLI's context file.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    /// API endpoints, in the order in which the client tries them. Never empty.
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) path: PathBuf,
    /// `None` if the user is not logged in.
    pub(crate) token: Option<BearerToken>,
    /// When to refresh `token`. `None` unless the token belongs to a login.
    pub(crate) refresh_at: Option<Timestamp>,
    /// The project in which requests act. `None` leaves the choice to the API.
    pub(crate) project: Option<Name>,
    /// The CA bundle. If `None`, the system's CAs are trusted.
    pub(crate) ca_pem: Option<String>,
    /// The only trusted root certificates.
    pub(crate) roots: Vec<Certificate<'static>>,
    /// The endpoints in the file, regardless of `--endpoint`.
    listed: Vec<Endpoint>,
}

/// On-disk form of [`Context`]. Unknown keys are ignored for forward compatibility.
#[derive(Deserialize)]
struct ContextFile {
    endpoints: Vec<String>,
    token: Option<String>,
    refresh_token: Option<String>,
    /// Milliseconds since the Unix epoch, on this machine's clock.
    #[serde(default)]
    refresh_at_ms: u64,
    project: Option<Name>,
    ca_pem: Option<String>,
}

impl Context {
    /// Loads the file at `path`. Non-empty `endpoints` override those in the file.
    pub(crate) fn load(path: &Path, endpoints: &[Endpoint]) -> CliResult<Self> {
        let text = fs::read_to_string(path).map_err(|error| unreadable(path, &error))?;
        Self::parse(path, &text, endpoints)
    }

    fn parse(path: &Path, text: &str, endpoints: &[Endpoint]) -> CliResult<Self> {
        let refuse = |why: String| {
            CliError::new(format!("{} is not a context file: {why}", path.display()))
                .hint("`novacron context create` creates a context file")
        };
        let file: ContextFile =
            toml::from_str(text).map_err(|error| refuse(error.message().to_owned()))?;
        let listed: Result<Vec<Endpoint>, String> =
            file.endpoints.iter().map(|text| text.parse()).collect();
        let listed = listed.map_err(refuse)?;
        let endpoints = if endpoints.is_empty() { listed.clone() } else { endpoints.to_vec() };
        if endpoints.is_empty() {
            return Err(refuse("it lists no endpoint".to_owned()));
        }
        let invalid = || refuse("its token is empty or has invalid characters".to_owned());
        let token =
            file.token.map(|text| BearerToken::parse(&text).ok_or_else(invalid)).transpose()?;
        let roots = trusted_roots(file.ca_pem.as_deref())
            .ok_or_else(|| refuse("its ca_pem is not a PEM certificate".to_owned()))?;
        Ok(Self {
            endpoints,
            path: path.to_owned(),
            token,
            refresh_at: file.refresh_token.map(|_| Timestamp(file.refresh_at_ms)),
            project: file.project,
            ca_pem: file.ca_pem,
            roots,
            listed,
        })
    }

    pub(crate) fn has_api_token(&self) -> bool {
        self.token.is_some() && self.refresh_at.is_none()
    }

    /// Returns whether the token belongs to a login, and is about to expire or was `refused`.
    pub(crate) fn needs_refresh(&self, refused: Option<&BearerToken>) -> bool {
        self.refresh_at.is_some_and(|at| at <= clock::wall() || self.token.as_ref() == refused)
    }

    /// Reads the token from the file again.
    pub(crate) fn reload_credentials(&mut self) -> CliResult {
        let saved = Self::load(&self.path, &self.endpoints)?;
        // If the file now describes another cluster, its tokens must not be sent to this one.
        if !self.listed.iter().all(|endpoint| saved.listed.contains(endpoint)) {
            let cause = format!("the endpoints in {} have changed", self.path.display());
            return Err(CliError::new(cause).hint("run the command again"));
        }
        (self.token, self.refresh_at) = (saved.token, saved.refresh_at);
        Ok(())
    }
}

/// Returns the path of the context named `default`.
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

pub(crate) fn unwritable(path: &Path, error: &io::Error) -> CliError {
    CliError::new(format!("cannot write the context file {}: {error}", path.display()))
}

fn missing(path: &Path) -> CliError {
    CliError::new(format!("there is no context file at {}", path.display())).hint(
        "copy the admin.toml written by `novacron-controlplane init` to that path, run \
         `novacron context create`, or select a file with --config or NOVACRON_CONFIG",
    )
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
        assert_eq!(context.token.as_ref().unwrap().header(), "Bearer secret-token");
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
            ("token = 't'".to_owned(), "missing field `endpoints`"),
            ("endpoints = ['https://a:1']\nca_pem = ''".to_owned(), "not a PEM certificate"),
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
