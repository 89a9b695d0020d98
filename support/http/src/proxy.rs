//! The process's HTTP proxy, and TCP connections through it (RFC 9110, section 9.3.6).
//!
//! The settings come from the variables `https_proxy`, `http_proxy`, `all_proxy` and `no_proxy`, in
//! lower or upper case, unless the program [installs](ProxySettings::install) its own.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpStream, ToSocketAddrs as _};
use std::sync::OnceLock;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ipnet::IpNet;
use ureq::{Proxy, ProxyProtocol};

/// Maximum size of a proxy's response headers.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 64;

static SETTINGS: OnceLock<ProxySettings> = OnceLock::new();

/// The proxies of a process, and the hosts that it reaches without them.
#[derive(Debug, Clone, Default)]
pub struct ProxySettings {
    http: Option<Proxy>,
    https: Option<Proxy>,
    exceptions: String,
}

/// A proxy URL that cannot be used. The message omits the URL, which may hold a password.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error(
    "must have the form http://[USER:PASSWORD@]HOST:PORT, with special characters percent-encoded"
)]
pub struct ProxyUrlError;

/// Failure to connect through a proxy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    #[error("cannot reach proxy {proxy}: {detail}")]
    Unreachable { proxy: String, detail: String },
    #[error("proxy {proxy} needs another user name or password (HTTP 407)")]
    Credentials { proxy: String },
    #[error("proxy {proxy} refuses to connect to {target} (HTTP {status})")]
    Refused { proxy: String, target: String, status: u16 },
    #[error("proxy {proxy} cannot reach {target}: {detail}")]
    Upstream { proxy: String, target: String, detail: String },
}

impl ProxySettings {
    /// Uses the proxy at `url` for all hosts but the `exceptions`: a comma-separated list of domains,
    /// IP addresses and subnets, or `*`.
    ///
    /// # Errors
    /// If `url` is not that of an HTTP proxy.
    pub fn new(url: &str, exceptions: &str) -> Result<Self, ProxyUrlError> {
        let proxy = Some(parse(url)?);
        Ok(Self { http: proxy.clone(), https: proxy, exceptions: exceptions.to_owned() })
    }

    /// Makes these the settings of the process. Has no effect after the first request.
    pub fn install(self) {
        SETTINGS.get_or_init(|| self);
    }

    /// Returns the settings of the process.
    pub fn current() -> &'static Self {
        SETTINGS.get_or_init(|| Self::from_variables(|name| std::env::var(name).ok()))
    }

    fn from_variables(read: impl Fn(&str) -> Option<String>) -> Self {
        let value = |name: &str| read(name).or_else(|| read(&name.to_uppercase()));
        let proxy = |name| {
            let url = value(name).filter(|it| !it.is_empty()).or_else(|| value("all_proxy"))?;
            parse(&url).ok()
        };
        let exceptions = value("no_proxy").unwrap_or_default();
        Self { http: proxy("http_proxy"), https: proxy("https_proxy"), exceptions }
    }

    /// Returns the proxy for connections to `host`, a DNS name or an IP address.
    pub fn proxy_for(&self, host: &str, uses_tls: bool) -> Option<&Proxy> {
        let proxy = if uses_tls { &self.https } else { &self.http };
        proxy.as_ref().filter(|_| !self.is_exception(host))
    }

    /// Follows curl, in which a domain covers its subdomains. Loopback addresses are always exceptions.
    fn is_exception(&self, host: &str) -> bool {
        let host = host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        let ip = host.parse::<IpAddr>().ok();
        let covers = |entry: &str| match ip {
            Some(ip) => {
                entry.parse() == Ok(ip) || entry.parse().is_ok_and(|net: IpNet| net.contains(&ip))
            }
            None => {
                let domain = entry.trim_matches(['*', '.']).to_ascii_lowercase();
                host.strip_suffix(&domain).is_some_and(|it| it.is_empty() || it.ends_with('.'))
            }
        };
        let mut entries = self.exceptions.split(',').map(str::trim).chain(["localhost"]);
        ip.is_some_and(|ip| ip.is_loopback()) || entries.any(|it| it == "*" || covers(it))
    }
}

fn parse(url: &str) -> Result<Proxy, ProxyUrlError> {
    // ureq reads a password with `/` or `#` as the end of the host, and takes an invalid port for port 80.
    let authority = url.split_once("://").map_or(url, |it| it.1).trim_end_matches('/');
    let port = authority.rsplit(['@', ']']).next().and_then(|host| host.split_once(':'));
    if authority.contains(['/', '?', '#']) || port.is_some_and(|it| it.1.parse::<u16>().is_err()) {
        return Err(ProxyUrlError);
    }
    Proxy::new(url).ok().filter(|it| it.protocol() == ProxyProtocol::Http).ok_or(ProxyUrlError)
}

/// Connects through `proxy` to `target`, which is `HOST:PORT`. Blocks for up to `timeout` at each step.
///
/// # Errors
/// [`ProxyError`] tells which side is at fault.
pub fn connect(proxy: &Proxy, target: &str, timeout: Duration) -> Result<TcpStream, ProxyError> {
    let name = format!("{}:{}", proxy.host(), proxy.port());
    let mut stream = dial(&name, timeout).map_err(|error| ProxyError::Unreachable {
        proxy: name.clone(),
        detail: error.to_string(),
    })?;
    let (status, proxy, target) = (request(&mut stream, proxy, target), name, target.to_owned());
    match status {
        Ok(200..300) => Ok(stream),
        Ok(407) => Err(ProxyError::Credentials { proxy }),
        Ok(status @ ..500) => Err(ProxyError::Refused { proxy, target, status }),
        Ok(status) => Err(ProxyError::Upstream { proxy, target, detail: format!("HTTP {status}") }),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(ProxyError::Upstream {
            proxy,
            target,
            detail: format!("no response within {timeout:?}"),
        }),
        Err(error) => Err(ProxyError::Upstream { proxy, target, detail: error.to_string() }),
    }
}

/// Connects to the first address of `name` that answers, and sets `timeout` for reading.
///
/// # Errors
/// The error of the lookup, or of the last address.
pub fn dial(name: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut stream = Err(io::ErrorKind::NotFound.into());
    for address in name.to_socket_addrs()? {
        stream = stream.or_else(|_: io::Error| TcpStream::connect_timeout(&address, timeout));
    }
    let stream = stream?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

/// Sends the CONNECT request and returns the status of the response.
fn request(stream: &mut TcpStream, proxy: &Proxy, target: &str) -> io::Result<u16> {
    let login = proxy.username().map(|user| {
        let pair = format!("{user}:{}", proxy.password().unwrap_or_default());
        format!("Proxy-Authorization: Basic {}\r\n", BASE64_STANDARD.encode(pair))
    });
    let login = login.unwrap_or_default();
    stream.write_all(
        format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n").as_bytes(),
    )?;
    // Reading single bytes leaves the tunnel's first bytes in the socket.
    let (mut head, mut byte) = (Vec::new(), [0]);
    while head.len() < HEAD_BYTES_MAX {
        stream.read_exact(&mut byte)?;
        head.extend(byte);
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        if byte == *b"\n" && response.parse(&head).map_err(io::Error::other)?.is_complete() {
            return Ok(response.code.unwrap_or_default());
        }
    }
    Err(io::Error::other("the response is too long"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_cover_subdomains_subnets_and_loopback() {
        let settings =
            ProxySettings::new("proxy:3128", "shop.example, 10.0.0.0/8,2001:db8::1,").unwrap();
        for host in
            ["shop.example", "NAS.shop.example.", "10.1.2.3", "[2001:db8::1]", "localhost", "[::1]"]
        {
            assert!(settings.proxy_for(host, true).is_none(), "{host}");
        }
        for host in ["myshop.example", "example", "11.0.0.1", "[2001:db8::2]"] {
            assert!(settings.proxy_for(host, true).is_some(), "{host}");
        }
    }

    #[test]
    fn url_that_would_name_another_proxy_is_refused() {
        for url in ["http://a:3128/", "http://u:p%40ss@a:3128", "http://[::1]:3128", "a"] {
            assert!(parse(url).is_ok(), "{url}");
        }
        for url in ["http://a:99999", "http://u:se#ret@a:3128", "http://u:se/ret@a:3128"] {
            assert!(parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn each_scheme_has_its_own_variable() {
        let hosts = |variables: &[(&str, &str)]| {
            let read =
                |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
            let settings = ProxySettings::from_variables(read);
            [false, true]
                .map(|tls| settings.proxy_for("a.example", tls).map_or("", Proxy::host).to_owned())
        };
        assert_eq!(hosts(&[("http_proxy", "http://plain:1")]), ["plain", ""]);
        assert_eq!(hosts(&[("HTTPS_PROXY", "tls:1"), ("all_proxy", "any:1")]), ["any", "tls"]);
        assert_eq!(hosts(&[("all_proxy", "any:1"), ("NO_PROXY", "*")]), ["", ""]);
    }
}
