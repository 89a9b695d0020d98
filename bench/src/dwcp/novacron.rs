//! Runs the benchmark workload over the public API of `novacron-transport`.
//!
//! Bulk data uses a channel, the kind of byte stream that live migration uses. Command messages use
//! the traffic class for commands. The server acts as a control-plane member: it creates a cluster
//! CA and issues host certificates to the senders.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use clap::Subcommand;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::{ClusterId, Digest, HostId, MemberId};
use novacron_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, Identity, IdentityStore, IncomingCall,
    IncomingPeer, KeyRequest, Peer, Session, TcpListen,
};
use novacron_workload::{
    Carrier, Event, Feed, Meter, SendArguments, ServeArguments, command, sender,
};

/// Whether this process acts as the server or the client when benchmarking NovaCron's transport.
#[derive(Debug, Subcommand)]
pub(crate) enum PeerRole {
    /// Run the benchmark server, which receives bulk data and responds to commands
    Serve(ServeArguments),
    /// Send bulk data and commands to the benchmark server
    Send {
        #[command(flatten)]
        arguments: SendArguments,
        /// Send the bulk data in the given traffic class
        #[arg(long, default_value = "bulk", value_parser = class)]
        class: TrafficClass,
    },
}

fn class(text: &str) -> Result<TrafficClass, String> {
    let known = TrafficClass::ALL.into_iter().find(|class| class.as_str() == text);
    known.ok_or_else(|| format!("unknown traffic class `{text}`"))
}

pub(crate) fn run(end: &PeerRole) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("start tokio")?;
    runtime.block_on(async {
        match end {
            PeerRole::Serve(arguments) => serve(arguments).await,
            PeerRole::Send { arguments, class } => send(arguments, *class).await,
        }
    })
}

async fn serve(arguments: &ServeArguments) -> Result<()> {
    let cluster = BenchAuthority::create()?;
    for flow in 0..HOSTS {
        let dir = arguments.dir.join(host_dir(flow));
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        cluster.host(flow)?.save(&dir)?;
    }
    let store = IdentityStore::new(cluster.member()?);
    let endpoint = Endpoint::bind(arguments.listen, store, options())?;
    let meter = Meter::start();
    Event::Listening { address: endpoint.local_addr() }.emit();
    while let Some(incoming) = endpoint.accept().await {
        match incoming {
            IncomingPeer::Session(session) => {
                tokio::spawn(serve_commands(session.clone()));
                tokio::spawn(accept_calls(session, meter.clone()));
            }
            other => bail!("unexpected connection: {other:?}"),
        }
    }
    Ok(())
}

async fn serve_commands(session: Session) -> Result<()> {
    loop {
        let frame = session.recv_class(TrafficClass::Command).await?;
        let message: Vec<u8> = codec::decode(&frame, FRAME_BYTES_MAX)?;
        session.send(TrafficClass::Command, &command::response(&message)?.to_vec()).await?;
    }
}

async fn accept_calls(session: Session, meter: Meter) {
    while let Ok(call) = session.accept_call().await {
        let meter = meter.clone();
        tokio::spawn(async move {
            if let Err(error) = take_bulk(call, meter).await {
                eprintln!("bulk ended: {error:#}");
            }
        });
    }
}

async fn take_bulk(call: IncomingCall, meter: Meter) -> Result<()> {
    let (mut reader, writer) = call.open_channel(&CallResponse::Done).await?.split();
    let mut counter = meter.counter();
    while let Some(chunk) = reader.chunk().await? {
        counter.take(&chunk);
    }
    writer.finish();
    Ok(())
}

async fn send(arguments: &SendArguments, class: TrafficClass) -> Result<()> {
    let identity = Identity::load(&arguments.dir.join(host_dir(arguments.flow)))?;
    let any = "0.0.0.0:0".parse().expect("an address");
    let endpoint = Endpoint::bind(any, IdentityStore::new(identity), options())?;
    let session = endpoint.connect_for_bulk(arguments.to, Some(Peer::Member(MEMBER))).await?;
    sender::run(HostSender { session, class }, arguments).await
}

/// Returns endpoint options with long timeouts, so that sessions survive the benchmark's lossy
/// links.
fn options() -> EndpointOptions {
    EndpointOptions {
        connect_timeout: Duration::from_secs(30),
        idle_timeout: Duration::from_secs(60),
        tcp: TcpListen::Enabled,
        ..EndpointOptions::default()
    }
}

/// Sends the benchmark workload over a NovaCron session, authenticated as a host.
#[derive(Debug, Clone)]
struct HostSender {
    session: Session,
    class: TrafficClass,
}

#[derive(Debug)]
struct Outgoing(Session);

#[derive(Debug)]
struct Responses(Session);

impl Carrier for HostSender {
    type Outgoing = Outgoing;
    type Incoming = Responses;

    async fn bulk(&self, feed: Feed) -> Result<()> {
        // Opening a channel requires a request. The benchmark server ignores its contents.
        let request = CallRequest::Blob { digest: Digest([0; 32]) };
        // Start sending the bulk data before the server has accepted the request. Live migration
        // also skips this wait, and the benchmark should behave like it.
        let (mut writer, response) = self.session.begin_channel(self.class, &request).await?;
        let write = async move {
            for chunk in feed {
                writer.write(chunk).await?;
            }
            writer.finish();
            anyhow::Ok(())
        };
        let ((), (_, mut reader)) = tokio::try_join!(write, async { Ok(response.await?) })?;
        // Wait for the server to close the channel, which shows that all bulk data has arrived.
        while reader.chunk().await?.is_some() {}
        Ok(())
    }

    async fn messages(&self) -> Result<(Outgoing, Responses)> {
        Ok((Outgoing(self.session.clone()), Responses(self.session.clone())))
    }
}

impl sender::Outgoing for Outgoing {
    async fn send(&mut self, message: Bytes) -> Result<()> {
        Ok(self.0.send(TrafficClass::Command, &message.to_vec()).await?)
    }
}

impl sender::Incoming for Responses {
    async fn recv(&mut self) -> Result<Bytes> {
        let frame = self.0.recv_class(TrafficClass::Command).await?;
        Ok(codec::decode::<Vec<u8>>(&frame, FRAME_BYTES_MAX)?.into())
    }
}

/// Temporary certificate authority for one measurement.
struct BenchAuthority {
    authority: ClusterAuthority,
}

impl BenchAuthority {
    fn create() -> Result<Self> {
        let id: ClusterId = "00000001-0000-7000-8000-000000000000".parse()?;
        Ok(Self { authority: ClusterAuthority::create(id)? })
    }

    fn member(&self) -> Result<Identity> {
        let request = KeyRequest::generate()?;
        let signed = self.authority.sign_member(request.csr(), MEMBER, &[], DAY)?;
        Ok(request.into_identity(&signed, self.authority.certificate())?)
    }

    fn host(&self, number: u8) -> Result<Identity> {
        let host: HostId = format!("00000000-0000-7000-8000-{number:012x}").parse()?;
        let request = KeyRequest::generate()?;
        let signed = self.authority.sign_host(request.csr(), host, DAY)?;
        Ok(request.into_identity(&signed, self.authority.certificate())?)
    }
}

fn host_dir(flow: u8) -> String {
    format!("host-{flow}")
}

const MEMBER: MemberId = MemberId(1);
/// Number of host certificates to issue. Each sending process needs its own, so this limits the
/// concurrent flows.
const HOSTS: u8 = 16;
const DAY: Duration = Duration::from_secs(86_400);
