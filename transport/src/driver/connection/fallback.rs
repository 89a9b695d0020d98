//! Switches a connection between UDP and TCP, and resets its path estimates when that happens.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use novacron_transport_core::acp::Acp;
use novacron_transport_core::fallback::{self, FallbackAction};
use quinn::ConnectionError;

use super::{ConnectionShared, ConnectionState};
use crate::driver::congestion::PathCongestion;
use crate::driver::tunnel::{OPEN_TIMEOUT, Tunnel, TunnelMode};
use crate::driver::tunnel_connector::TunnelConnector;

/// A pending switch between UDP and TCP.
pub(in crate::driver) struct TransportSwitch {
    pub(in crate::driver) action: FallbackAction,
    connector: TunnelConnector,
    /// The TCP tunnel that the connection has stopped using, which must be closed.
    old_tunnel: Option<Arc<Tunnel>>,
}

impl ConnectionShared {
    /// Opens a tunnel and carries the connection's packets until it ends.
    async fn run_tunnel(self: Arc<Self>, connector: TunnelConnector, mode: TunnelMode) {
        let addr = connector.addr;
        let opened = tokio::time::timeout(OPEN_TIMEOUT, connector.open(mode)).await;
        let (stream, tunnel) = match opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(to = %addr, ?mode, "cannot open TCP tunnel: {error}");
                return self.with(|state| state.handle_no_tunnel(Instant::now()));
            }
        };
        // A late tunnel of an abandoned attempt would displace that of its successor.
        if self.lock().error.is_some() {
            return;
        }
        let tunnel = Arc::new(tunnel);
        self.endpoint.router().add_tunnel(addr, Arc::clone(&tunnel));
        if self.with(|state| state.handle_tunnel_opened(Instant::now(), &tunnel)) {
            let why = match mode {
                TunnelMode::Tls | TunnelMode::Relay => "no response over UDP",
                TunnelMode::Plain => "the peer is nearby and TCP uses less CPU",
            };
            tracing::info!(to = %tunnel.peer(), "switching to TCP: {why}");
            let arrived = |packets| self.endpoint.route_tunnelled(addr, packets);
            if let Err(error) = tunnel.run(stream, arrived).await {
                tracing::debug!(to = %addr, "TCP tunnel closed: {error}");
            }
        }
        self.endpoint.router().remove_tunnel(addr, &tunnel);
        self.handle_tunnel_closed(Instant::now(), &tunnel);
    }

    /// Records that a tunnel closed. Ignored unless it is the one in use.
    fn handle_tunnel_closed(&self, now: Instant, tunnel: &Arc<Tunnel>) {
        self.with(|state| {
            if state.tunnel.take_if(|own| Arc::ptr_eq(own, tunnel)).is_some() {
                state.handle_no_tunnel(now);
                state.reset_path(now);
            }
        });
    }

    /// Handles a QUIC handshake packet that arrived through the TCP tunnel with address `addr`.
    ///
    /// A handshake that began over UDP cannot continue over TCP, because QUIC forbids migration
    /// during the handshake. If the peer has acknowledged none of our packets, this connection is
    /// therefore dropped silently. The peer's next packet then starts a new connection over TCP.
    pub(in crate::driver) fn handle_tunnelled_from(&self, addr: SocketAddr) {
        let mut state = self.lock();
        let quic = &state.quic;
        if quic.is_handshaking() && quic.remote_address() != addr && quic.stats().frame_rx.acks == 0
        {
            state.is_abandoned = true;
            state.end(ConnectionError::TimedOut);
            drop(state);
            self.notifiers.notify_closed();
            self.wake();
        }
    }

    pub(super) fn switch_transport(
        self: &Arc<Self>,
        TransportSwitch { action, connector, old_tunnel }: TransportSwitch,
    ) {
        if let Some(tunnel) = old_tunnel {
            self.endpoint.router().remove_tunnel(connector.addr, &tunnel);
        }
        match action {
            FallbackAction::OpenTunnel | FallbackAction::OpenFastPath => {
                let mode = if action == FallbackAction::OpenTunnel {
                    TunnelMode::Tls
                } else {
                    TunnelMode::Plain
                };
                tokio::spawn(Arc::clone(self).run_tunnel(connector, mode));
            }
            FallbackAction::GoDirect => {
                tracing::info!(to = %connector.addr, "switching from TCP to UDP");
            }
            // No action is needed. `choose_transport` has already queued the packet that tests
            // whether UDP works again.
            FallbackAction::Probe => {}
        }
    }
}

impl ConnectionState {
    /// Switches the connection to a newly opened TCP tunnel. Returns `false` without switching if
    /// the tunnel is no longer needed, for example because UDP works again.
    pub(in crate::driver) fn handle_tunnel_opened(
        &mut self,
        now: Instant,
        tunnel: &Arc<Tunnel>,
    ) -> bool {
        let since = self.since(now);
        let Some((fallback, _)) = &mut self.fallback else { return false };
        fallback.handle_opened(since);
        let is_wanted = self.error.is_none()
            && matches!(
                fallback.state(),
                fallback::FallbackState::Tunnelled { .. } | fallback::FallbackState::FastPath
            );
        if is_wanted {
            self.tunnel = Some(Arc::clone(tunnel));
            self.reset_path(now);
        }
        is_wanted
    }

    /// Checks whether the peer's address changed. If so, resets congestion control and the other
    /// estimates for the new network path.
    pub(super) fn follow_path(&mut self, now: Instant) {
        if self.remote != self.quic.remote_address() {
            self.remote = self.quic.remote_address();
            self.handle_new_path(now);
        }
    }

    /// Resets the congestion, packet loss and bandwidth estimates. Called when the peer's address
    /// changes or the connection switches between UDP and TCP.
    fn handle_new_path(&mut self, now: Instant) {
        let old = std::mem::replace(&mut self.path, PathCongestion::of(&self.quic));
        self.path.take_over_from(now, &old);
        self.hedge.handle_new_path(self.since(now));
        self.forecast.handle_new_path();
    }

    /// Resets the path state after a switch between UDP and TCP. The old transport's MTU and
    /// retransmission backoff do not apply to the new transport.
    pub(super) fn reset_path(&mut self, now: Instant) {
        self.quic.path_changed(now);
        self.handle_new_path(now);
        // Queue a ping, so that a packet is sent over the new transport immediately.
        self.quic.ping();
    }

    /// Polls the fallback state machine for a switch between UDP and TCP.
    pub(in crate::driver) fn choose_transport(&mut self, now: Instant) -> Option<TransportSwitch> {
        let since = self.since(now);
        let (fallback, connector) = self.fallback.as_mut()?;
        if self.error.is_some() {
            return None;
        }
        if fallback.wants_rtt() {
            // Use the minimum RTT as the network latency. On busy hosts, the smoothed RTT mostly
            // measures time spent waiting for a CPU.
            let shortest = self.path.with_acp(Acp::min_rtt);
            fallback.handle_rtt(if shortest.is_zero() {
                self.quic.rtt()
            } else {
                shortest.min(self.quic.rtt())
            });
        }
        fallback.handle_timeout(since);
        let action = fallback.poll_action()?;
        let connector = connector.clone();
        let old_tunnel = match action {
            FallbackAction::Probe => {
                self.probing = true;
                self.quic.ping();
                None
            }
            FallbackAction::OpenTunnel | FallbackAction::OpenFastPath => self.tunnel.take(),
            FallbackAction::GoDirect => {
                self.reset_path(now);
                self.tunnel.take()
            }
        };
        Some(TransportSwitch { action, connector, old_tunnel })
    }

    pub(in crate::driver) fn handle_no_tunnel(&mut self, now: Instant) {
        let since = self.since(now);
        if let Some((fallback, _)) = &mut self.fallback {
            fallback.handle_closed(since);
        }
    }
}
