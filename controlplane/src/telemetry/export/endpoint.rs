//! Address and credentials of an HTTP server that receives telemetry.

use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::Name;
use ureq::http::{HeaderValue, Request, Uri, header, request};

use crate::config::EndpointConfig;
use crate::outbound::{Outbound, OutboundError};

/// Failure to configure or call a telemetry receiver.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("cannot export to {0}: `url` must be an http or https URL")]
    InvalidUrl(Name),
    #[error("cannot export to {0}: two receivers have this name")]
    DuplicateName(Name),
    #[error("cannot export to more than {0} receivers")]
    TooManyReceivers(usize),
    #[error("cannot read the authorization file {}: {cause}", path.display())]
    AuthorizationFile { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Outbound(#[from] OutboundError),
    #[error("the receiver responded with HTTP {status}: {detail:?}")]
    Status { status: u16, detail: String },
}

impl EndpointConfig {
    /// Validates the configuration and creates an HTTP client for it.
    ///
    /// # Errors
    /// If the URL, the CA file or the authorization file is invalid.
    pub fn client(&self) -> Result<Outbound, ExportError> {
        self.post().map(drop)?;
        Ok(Outbound::new(self.ca_file.as_deref())?.allow_http())
    }

    /// Starts a POST request with the current credentials. Blocks while it reads their file.
    ///
    /// # Errors
    /// If the URL or the authorization file is invalid.
    pub fn post(&self) -> Result<request::Builder, ExportError> {
        let is_http = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https"));
        let uri = self.url.parse::<Uri>().ok().filter(is_http);
        let request = Request::post(uri.ok_or_else(|| ExportError::InvalidUrl(self.name.clone()))?);
        let Some(path) = &self.authorization_file else { return Ok(request) };
        let value = read_authorization(path)
            .map_err(|cause| ExportError::AuthorizationFile { path: path.clone(), cause })?;
        Ok(request.header(header::AUTHORIZATION, value))
    }
}

fn read_authorization(path: &Path) -> io::Result<HeaderValue> {
    let text = fs::read_to_string(path)?;
    let text = text.trim();
    let scheme = if text.contains(' ') { "" } else { "Bearer " };
    let value = HeaderValue::from_str(&format!("{scheme}{text}")).ok().filter(|_| !text.is_empty());
    let mut value = value.ok_or_else(|| io::Error::other("it must hold one line of text"))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(url: &str, authorization_file: Option<PathBuf>) -> EndpointConfig {
        let name = "main".parse().unwrap();
        EndpointConfig { name, url: url.to_owned(), ca_file: None, authorization_file }
    }

    #[test]
    fn url_must_be_http_or_https() {
        for url in ["", "prometheus:9090", "/api/v1/write", "ftp://prometheus/"] {
            assert!(
                matches!(endpoint(url, None).client(), Err(ExportError::InvalidUrl(_))),
                "{url}"
            );
        }
    }

    #[test]
    fn credentials_are_read_for_each_request() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let endpoint = endpoint("http://prometheus/write", Some(file.path().to_owned()));
        let sent = |text: &str| {
            fs::write(file.path(), text).unwrap();
            endpoint.post().map(|it| it.headers_ref().unwrap()["authorization"].clone())
        };
        assert_eq!(sent("token\n").unwrap(), "Bearer token");
        assert_eq!(sent("Basic YTpi").unwrap(), "Basic YTpi");
        assert!(sent("\n").is_err());
        assert!(sent("one\ntwo").is_err());
    }
}
