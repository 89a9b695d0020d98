//! Closed-loop benchmark client with one request in flight.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::grpc::Grpc;
use super::http2::Http2;
use super::https::{AdminContext, Https};
use super::quic::{CLIENTS_PER_SESSION, Dialer, Quic};
use crate::fleet::cluster::{Cluster, MemberSite};
use crate::fleet::peer::etcd::Etcd;
use crate::fleet::quorum::Quorum as _;

/// Size in bytes of the value in each write request.
pub(super) const VALUE_BYTES: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    Write,
    /// A linearizable read.
    Read,
}

/// Protocol that a client uses to send requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientProtocol {
    Quic,
    Http2,
    Http1,
    Grpc,
    GrpcShared,
}

impl RequestKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

impl ClientProtocol {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Quic => "quic",
            Self::Http2 => "http/2",
            Self::Http1 => "http/1.1",
            Self::Grpc => "grpc",
            Self::GrpcShared => "grpc, shared",
        }
    }

    pub(super) fn system(self) -> &'static str {
        match self {
            Self::Quic | Self::Http2 | Self::Http1 => "novacron",
            Self::Grpc | Self::GrpcShared => "etcd",
        }
    }

    /// Returns the kind of etcd client that makes a fair comparison with this NovaCron protocol.
    /// The etcd clients share gRPC connections only if the NovaCron clients share connections too.
    pub(super) fn peer(self) -> Self {
        if self.clients_per_connection() > 1 { Self::GrpcShared } else { Self::Grpc }
    }

    fn clients_per_connection(self) -> usize {
        match self {
            Self::Quic | Self::Http2 | Self::GrpcShared => CLIENTS_PER_SESSION,
            Self::Http1 | Self::Grpc => 1,
        }
    }
}

/// Cluster addresses and credentials for one benchmark case.
pub(super) struct LoadTarget {
    pub(super) kind: RequestKind,
    pub(super) protocol: ClientProtocol,
    /// The leader's address for writes, or all member addresses for reads.
    addresses: Vec<SocketAddr>,
    admin: Option<Arc<AdminContext>>,
    dialer: Option<Dialer>,
}

impl LoadTarget {
    pub(super) fn ours(
        cluster: &Cluster,
        kind: RequestKind,
        protocol: ClientProtocol,
    ) -> Result<Self> {
        let address =
            |site: &MemberSite| if protocol == ClientProtocol::Quic { site.quic } else { site.api };
        let all = cluster.sites.iter().map(address).collect();
        let first = &cluster.sites[0];
        let admin = AdminContext::read(&first.data, first.api)?;
        // Each case logs in again, because a whole run can outlast a JWT.
        let admin = Arc::new(match protocol {
            ClientProtocol::Quic => admin,
            _ => admin.log_in(first.api)?,
        });
        let dialer =
            (protocol == ClientProtocol::Quic).then(|| Dialer::new(&first.data, admin.host));
        let addresses = target_members(kind, all, cluster.leader()?);
        Ok(Self { kind, protocol, addresses, admin: Some(admin), dialer: dialer.transpose()? })
    }

    pub(super) fn etcd(etcd: &Etcd, kind: RequestKind, protocol: ClientProtocol) -> Result<Self> {
        let addresses = target_members(kind, etcd.clients().to_vec(), etcd.leader()?);
        Ok(Self { kind, protocol, addresses, admin: None, dialer: None })
    }

    /// Connects `count` clients, sharing connections if the protocol allows it.
    pub(super) async fn connect(&self, count: usize) -> Result<Vec<Client>> {
        let members = self.addresses.len();
        let mut clients: Vec<Client> = Vec::new();
        for number in 0..count {
            let address = self.addresses[number % members];
            let shares = !(number / members).is_multiple_of(self.protocol.clients_per_connection());
            let neighbour = shares.then(|| &clients[number - members].link);
            let link = match (neighbour, &self.admin, &self.dialer) {
                (_, _, Some(dialer)) => {
                    ClientConnection::Quic(dialer.client(address, number).await?)
                }
                (Some(ClientConnection::Http2(shared)), ..) => {
                    ClientConnection::Http2(shared.clone())
                }
                (Some(ClientConnection::Grpc(shared)), ..) => {
                    ClientConnection::Grpc(shared.share(number))
                }
                (_, Some(admin), _) if self.protocol == ClientProtocol::Http2 => {
                    ClientConnection::Http2(Http2::connect(admin, address).await?)
                }
                (_, Some(admin), _) => {
                    ClientConnection::Http1(Box::new(Https::connect(admin, address).await?))
                }
                (_, None, _) => ClientConnection::Grpc(Grpc::connect(address, number).await?),
            };
            clients.push(Client { kind: self.kind, link, number: number as u64 });
        }
        Ok(clients)
    }
}

/// Returns the addresses to send requests to: the leader for writes, all members for reads.
fn target_members(kind: RequestKind, all: Vec<SocketAddr>, leader: usize) -> Vec<SocketAddr> {
    match kind {
        RequestKind::Write => vec![all[leader]],
        RequestKind::Read => all,
    }
}

enum ClientConnection {
    Quic(Quic),
    Http2(Http2),
    Http1(Box<Https>),
    Grpc(Grpc),
}

pub(super) struct Client {
    kind: RequestKind,
    link: ClientConnection,
    number: u64,
}

/// Latencies and failure count of one client.
#[derive(Debug, Default)]
pub(super) struct ClientStats {
    pub(super) latencies: Vec<Duration>,
    pub(super) failed: u64,
}

impl Client {
    /// Sends benchmark requests, one at a time, until the time `until`. Returns the client together
    /// with its latencies and failure count.
    pub(super) async fn work(mut self, until: Instant) -> (Self, ClientStats) {
        let mut done = ClientStats::default();
        let mut round = 0_u64;
        while Instant::now() < until {
            let began = Instant::now();
            match self.once(round).await {
                Ok(()) => done.latencies.push(began.elapsed()),
                Err(error) => {
                    done.failed += 1;
                    eprintln!("bench: {error:#}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            round += 1;
        }
        (self, done)
    }

    async fn once(&mut self, round: u64) -> Result<()> {
        let value = || value(self.number, round);
        match (&mut self.link, self.kind) {
            (ClientConnection::Quic(quic), RequestKind::Write) => quic.write(&value()).await,
            (ClientConnection::Quic(_), RequestKind::Read) => {
                bail!("reads are not forwarded over QUIC")
            }
            (ClientConnection::Http2(http), RequestKind::Write) => http.write(&value()).await,
            (ClientConnection::Http2(http), RequestKind::Read) => http.read().await,
            (ClientConnection::Http1(http), RequestKind::Write) => http.write(&value()).await,
            (ClientConnection::Http1(http), RequestKind::Read) => http.read().await,
            (ClientConnection::Grpc(grpc), RequestKind::Write) => {
                grpc.put(value().as_bytes()).await
            }
            (ClientConnection::Grpc(grpc), RequestKind::Read) => grpc.range().await,
        }
    }
}

/// Returns a unique 256-byte value.
fn value(client: u64, round: u64) -> String {
    let mut value = format!("{client:08}-{round:012}-");
    value.push_str(&"x".repeat(VALUE_BYTES - value.len()));
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_the_same_length_and_differ() {
        assert_eq!(value(0, 0).len(), VALUE_BYTES);
        assert_eq!(value(255, 1_000_000).len(), VALUE_BYTES);
        assert_ne!(value(1, 2), value(2, 1));
    }
}
