//! Switches a connection between UDP and TCP, and resets its path estimates when that happens.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use novacron_transport_core::acp::Acp;
use novacron_transport_core::fallback::{self, FallbackAction};
use quinn::ConnectionError;

use super::{ConnectionShared, ConnectionState};
use crate::driver::congestion::PathCongestion;
use crate::driver::tunnel::{Tunnel, TunnelMode};
use crate::driver::tunnel_listener::TunnelConnector;

/// A pending switch between UDP and TCP.
pub(in crate::driver) struct TransportSwitch {
    pub(in crate::driver) action: FallbackAction,
    dialler: TunnelConnector,
    /// The tunnel used until now.
    old_tunnel: Option<Arc<Tunnel>>,
}

impl ConnectionShared {
    /// Adopts a newly opened tunnel. Returns `false` if it is no longer needed, for example because
    /// UDP recovered.
    pub(in crate::driver) fn handle_tunnel_opened(
        &self,
        now: Instant,
        tunnel: &Arc<Tunnel>,
    ) -> bool {
        self.with(|state| state.handle_tunnel_opened(now, tunnel))
    }

    /// Records that opening a tunnel failed.
    pub(in crate::driver) fn handle_no_tunnel(&self, now: Instant) {
        self.with(|state| state.handle_no_tunnel(now));
    }

    /// Records that a tunnel closed. Ignored unless it is the one in use.
    pub(in crate::driver) fn handle_tunnel_closed(&self, now: Instant, tunnel: &Arc<Tunnel>) {
        self.with(|state| {
            if state.tunnel.take_if(|own| Arc::ptr_eq(own, tunnel)).is_some() {
                state.handle_no_tunnel(now);
                state.reset_path(now);
            }
        });
    }

    /// Handles a handshake packet from the tunnel with address `addr`.
    ///
    /// QUIC does not allow migration during the handshake. If our UDP responses never arrived, this
    /// connection is dropped silently, and the peer's next packet starts a new one.
    pub(in crate::driver) fn handle_tunnelled_from(&self, addr: SocketAddr) {
        let mut state = self.lock();
        let quic = &state.quic;
        if quic.is_handshaking() && quic.remote_address() != addr && quic.stats().frame_rx.acks == 0
        {
            state.is_superseded = true;
            state.end(ConnectionError::TimedOut);
            drop(state);
            self.notifiers.notify_closed();
            self.wake();
        }
    }

    pub(super) fn switch_transport(
        self: &Arc<Self>,
        TransportSwitch { action, dialler, old_tunnel }: TransportSwitch,
    ) {
        if let Some(tunnel) = old_tunnel {
            self.endpoint.router.remove_tunnel(dialler.addr, &tunnel);
        }
        match action {
            FallbackAction::OpenTunnel | FallbackAction::OpenFastPath => {
                let mode = if action == FallbackAction::OpenTunnel {
                    TunnelMode::Tls
                } else {
                    TunnelMode::Plain
                };
                tokio::spawn(dialler.run(mode, Arc::clone(&self.endpoint), Arc::clone(self)));
            }
            FallbackAction::GoDirect => {
                tracing::info!(to = %dialler.addr, "switching from TCP to UDP")
            }
            // Already handled by `choose_transport`.
            FallbackAction::Probe => {}
        }
    }
}

impl ConnectionState {
    /// See [`Shared::handle_tunnel_opened`].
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

    /// Picks up the new path's congestion controller if the peer's address changed.
    pub(super) fn follow_path(&mut self, now: Instant) {
        if self.remote != self.quic.remote_address() {
            self.remote = self.quic.remote_address();
            self.handle_new_path(now);
        }
    }

    /// Resets per-path estimates after a path change, with or without a new peer address.
    fn handle_new_path(&mut self, now: Instant) {
        let old = std::mem::replace(&mut self.path, PathCongestion::of(&self.quic));
        self.path.take_over_from(now, &old);
        self.hedge.handle_new_path(self.since(now));
        self.forecast.handle_new_path();
    }

    /// Resets the path after a switch between UDP and TCP. The MTU may differ, and losses on the
    /// old transport must not delay the new one.
    fn reset_path(&mut self, now: Instant) {
        self.quic.path_changed(now);
        self.handle_new_path(now);
        // Trigger an immediate transmission.
        self.quic.ping();
    }

    /// Polls the fallback state machine for a switch between UDP and TCP.
    pub(in crate::driver) fn choose_transport(&mut self, now: Instant) -> Option<TransportSwitch> {
        let since = self.since(now);
        let (fallback, dialler) = self.fallback.as_mut()?;
        if self.error.is_some() {
            return None;
        }
        if fallback.wants_rtt() {
            // Use the minimum RTT, because scheduling delay dominates the smoothed RTT between busy
            // hosts.
            let shortest = self.path.with_acp(Acp::min_rtt);
            fallback.handle_rtt(if shortest.is_zero() {
                self.quic.rtt()
            } else {
                shortest.min(self.quic.rtt())
            });
        }
        fallback.handle_timeout(since);
        let action = fallback.poll_action()?;
        let dialler = dialler.clone();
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
        Some(TransportSwitch { action, dialler, old_tunnel })
    }

    pub(in crate::driver) fn handle_no_tunnel(&mut self, now: Instant) {
        let since = self.since(now);
        if let Some((fallback, _)) = &mut self.fallback {
            fallback.handle_closed(since);
        }
    }
}
