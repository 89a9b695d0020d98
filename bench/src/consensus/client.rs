//! One client: a connection, one request under way.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::grpc::Grpc;
use super::http2::Http2;
use super::https::{Admin, Https};
use super::quic::{CLIENTS_PER_SESSION, Dialler, Quic};
use crate::fleet::cluster::{Cluster, Site};
use crate::fleet::failover::Quorum as _;
use crate::fleet::peer::etcd::Etcd;

/// Bytes of a value.
pub(super) const VALUE_BYTES: usize = 256;

/// What is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Write,
    /// A linearizable one.
    Read,
}

/// How it is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Door {
    Quic,
    Http2,
    Http1,
    Grpc,
    GrpcShared,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

impl Door {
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

    /// The door of etcd's whose clients are connected as those of this one.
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

/// Where the requests go.
pub(super) struct Target {
    pub(super) kind: Kind,
    pub(super) door: Door,
    /// Of the leader for writes, of all members for reads.
    addresses: Vec<SocketAddr>,
    admin: Option<Arc<Admin>>,
    dialler: Option<Dialler>,
}

impl Target {
    pub(super) fn ours(cluster: &Cluster, kind: Kind, door: Door) -> Result<Self> {
        let address = |site: &Site| if door == Door::Quic { site.quic } else { site.api };
        let all = cluster.sites.iter().map(address).collect();
        let first = &cluster.sites[0];
        let admin = Arc::new(Admin::read(&first.data, first.api)?);
        let dialler = (door == Door::Quic).then(|| Dialler::new(&first.data, admin.host));
        let addresses = asked(kind, all, cluster.leader()?);
        Ok(Self { kind, door, addresses, admin: Some(admin), dialler: dialler.transpose()? })
    }

    pub(super) fn etcd(etcd: &Etcd, kind: Kind, door: Door) -> Result<Self> {
        let addresses = asked(kind, etcd.clients().to_vec(), etcd.leader()?);
        Ok(Self { kind, door, addresses, admin: None, dialler: None })
    }

    /// As many clients, each with its own connection or its share of one.
    pub(super) async fn connect(&self, count: usize) -> Result<Vec<Client>> {
        let members = self.addresses.len();
        let mut clients: Vec<Client> = Vec::new();
        for number in 0..count {
            let address = self.addresses[number % members];
            let shares = !(number / members).is_multiple_of(self.door.clients_per_connection());
            let neighbour = shares.then(|| &clients[number - members].link);
            let link = match (neighbour, &self.admin, &self.dialler) {
                (_, _, Some(dialler)) => Link::Quic(dialler.client(address, number).await?),
                (Some(Link::Http2(shared)), ..) => Link::Http2(shared.clone()),
                (Some(Link::Grpc(shared)), ..) => Link::Grpc(shared.share(number)),
                (_, Some(admin), _) if self.door == Door::Http2 => {
                    Link::Http2(Http2::connect(admin, address).await?)
                }
                (_, Some(admin), _) => Link::Http1(Box::new(Https::connect(admin, address).await?)),
                (_, None, _) => Link::Grpc(Grpc::connect(address, number).await?),
            };
            clients.push(Client { kind: self.kind, link, number: number as u64 });
        }
        Ok(clients)
    }
}

/// Those of `all` members that are asked.
fn asked(kind: Kind, all: Vec<SocketAddr>, leader: usize) -> Vec<SocketAddr> {
    match kind {
        Kind::Write => vec![all[leader]],
        Kind::Read => all,
    }
}

enum Link {
    Quic(Quic),
    Http2(Http2),
    Http1(Box<Https>),
    Grpc(Grpc),
}

pub(super) struct Client {
    kind: Kind,
    link: Link,
    number: u64,
}

/// What a client got done.
#[derive(Debug, Default)]
pub(super) struct Done {
    pub(super) latencies: Vec<Duration>,
    pub(super) failed: u64,
}

impl Client {
    /// One request after the other.
    pub(super) async fn work(mut self, until: Instant) -> (Self, Done) {
        let mut done = Done::default();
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
            (Link::Quic(quic), Kind::Write) => quic.write(&value()).await,
            (Link::Quic(_), Kind::Read) => bail!("members read nothing from each other"),
            (Link::Http2(http), Kind::Write) => http.write(&value()).await,
            (Link::Http2(http), Kind::Read) => http.read().await,
            (Link::Http1(http), Kind::Write) => http.write(&value()).await,
            (Link::Http1(http), Kind::Read) => http.read().await,
            (Link::Grpc(grpc), Kind::Write) => grpc.put(value().as_bytes()).await,
            (Link::Grpc(grpc), Kind::Read) => grpc.range().await,
        }
    }
}

/// 256 bytes that are not the same twice.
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
