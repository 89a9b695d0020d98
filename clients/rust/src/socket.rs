//! WebSocket client for interactive consoles.

use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use novacron_api::ProblemCode;
use novacron_http::proxy::{self, ProxySettings};
use rustix::event::{PollFd, PollFlags, poll};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tungstenite::client::IntoClientRequest as _;
use tungstenite::handshake::HandshakeError;
use tungstenite::{Error, Message, WebSocket};
use ureq::http::{HeaderValue, Uri, header};

use crate::client::{CONNECT_TIMEOUT, Client};
use crate::endpoint::Endpoint;
use crate::error::{ClientError, EndpointError};
use crate::request::RESPONSE_TIMEOUT;
use crate::response::RawResponse;

/// A non-blocking WebSocket. Only [`ConsoleSocket::send`] blocks, under backpressure.
#[derive(Debug)]
pub struct ConsoleSocket {
    endpoint: Endpoint,
    socket: WebSocket<StreamOwned<ClientConnection, TcpStream>>,
}

/// A message received on the WebSocket of a VM console.
#[derive(Debug, PartialEq, Eq)]
pub enum SocketMessage {
    Bytes(Vec<u8>),
    /// The WebSocket was closed. Holds the reason from the close frame, which may be empty.
    Closed(String),
}

impl Client {
    /// Opens a WebSocket to the first member that is connected to the VM's host.
    pub fn connect(&self, target: &str) -> Result<ConsoleSocket, ClientError> {
        let target = self.in_project(target);
        let mut faults = Vec::new();
        let mut not_connected = None;
        for endpoint in self.endpoints() {
            match self.authenticated(|header| self.connect_to(&endpoint, &target, header)) {
                Err(ClientError::Unreachable { faults: more }) => faults.extend(more),
                // This member is not connected to the VM's host, but the next member may be.
                Err(error) if error.is(ProblemCode::NotConnected) => not_connected = Some(error),
                other => return other,
            }
        }
        Err(not_connected.unwrap_or(ClientError::Unreachable { faults }))
    }

    fn connect_to(
        &self,
        endpoint: &Endpoint,
        target: &str,
        authorization: &str,
    ) -> Result<ConsoleSocket, ClientError> {
        let fault = |error: &io::Error| ClientError::Unreachable {
            faults: vec![EndpointError::of_io(endpoint, error)],
        };
        let malformed =
            |detail: String| ClientError::Malformed { endpoint: endpoint.clone(), detail };
        let stream = self.dial(endpoint).map_err(|error| fault(&error))?;
        let url = format!("{endpoint}{}{target}", novacron_api::PREFIX).replacen("https", "wss", 1);
        let mut request =
            url.into_client_request().map_err(|error| malformed(error.to_string()))?;
        let token = HeaderValue::from_str(authorization)
            .expect("the token must contain only printable ASCII characters");
        request.headers_mut().insert(header::AUTHORIZATION, token);
        match tungstenite::client(request, stream) {
            Ok((socket, _)) => {
                let tcp = &socket.get_ref().sock;
                tcp.set_nonblocking(true).map_err(|error| fault(&error))?;
                Ok(ConsoleSocket { endpoint: endpoint.clone(), socket })
            }
            Err(HandshakeError::Interrupted(_)) => Err(fault(&ErrorKind::TimedOut.into())),
            Err(HandshakeError::Failure(Error::Io(error))) => Err(fault(&error)),
            Err(HandshakeError::Failure(Error::Http(response))) => {
                let status = response.status().as_u16();
                let body = response.into_body().unwrap_or_default();
                let endpoint = endpoint.clone();
                Err(RawResponse { status, endpoint, date: None, index: None, body }.into_error())
            }
            Err(error) => Err(malformed(error.to_string())),
        }
    }

    fn dial(&self, endpoint: &Endpoint) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let uri: Uri = endpoint.to_string().parse().map_err(io::Error::other)?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let target =
            format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(443));
        let tcp = match ProxySettings::current().proxy_for(&host, true) {
            Some(via) => proxy::connect(via, &target, CONNECT_TIMEOUT).map_err(io::Error::other)?,
            None => proxy::dial(&target, CONNECT_TIMEOUT)?,
        };
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.roots.iter().map(|it| CertificateDer::from(it.der())));
        let provider = novacron_http::crypto_provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let connection = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        Ok(StreamOwned::new(connection, tcp))
    }
}

impl ConsoleSocket {
    pub fn send(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        let mut sent = self.socket.send(Message::binary(bytes.to_vec()));
        while let Err(Error::Io(error)) = &sent
            && error.kind() == ErrorKind::WouldBlock
        {
            let mut fds = [PollFd::new(&self.socket.get_ref().sock, PollFlags::OUT)];
            // Ignore poll errors such as EINTR: the next flush reports real failures.
            let _ = poll(&mut fds, None);
            sent = self.socket.flush();
        }
        sent.map_err(|error| self.to_client_error(&error))
    }

    /// Returns the next received message, or `None` if reading would block.
    pub fn try_recv(&mut self) -> Result<Option<SocketMessage>, ClientError> {
        loop {
            return match self.socket.read() {
                Ok(Message::Binary(bytes)) => Ok(Some(SocketMessage::Bytes(bytes.to_vec()))),
                Ok(Message::Text(text)) => Ok(Some(SocketMessage::Bytes(text.as_bytes().to_vec()))),
                Ok(Message::Close(frame)) => {
                    let reason = frame.map(|frame| frame.reason.to_string()).unwrap_or_default();
                    Ok(Some(SocketMessage::Closed(reason)))
                }
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => {
                    Ok(Some(SocketMessage::Closed(String::new())))
                }
                // tungstenite answers WebSocket pings automatically.
                Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)) => continue,
                Err(Error::Io(error)) if error.kind() == ErrorKind::WouldBlock => Ok(None),
                Err(error) => Err(self.to_client_error(&error)),
            };
        }
    }

    fn to_client_error(&self, error: &Error) -> ClientError {
        match error {
            Error::Io(error) => ClientError::Unreachable {
                faults: vec![EndpointError::of_io(&self.endpoint, error)],
            },
            other => ClientError::Malformed {
                endpoint: self.endpoint.clone(),
                detail: other.to_string(),
            },
        }
    }
}

impl AsFd for ConsoleSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.get_ref().sock.as_fd()
    }
}
