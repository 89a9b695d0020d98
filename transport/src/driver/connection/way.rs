//! Which way a connection's packets go: over UDP or through TCP, and what follows for what is known of the path.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use novacron_transport_core::acp::Acp;
use novacron_transport_core::fallback::{self, Action};
use quinn::ConnectionError;

use super::{Shared, State};
use crate::driver::congestion::Path;
use crate::driver::tunnel::{Tunnel, Wrap};
use crate::driver::tunnels::Dialler;

/// Packets take another way from now on.
pub(in crate::driver) struct Change {
    pub(in crate::driver) action: Action,
    dialler: Dialler,
    /// The tunnel that they took before.
    left: Option<Arc<Tunnel>>,
}

impl Shared {
    /// A tunnel is there. Says whether it is still wanted: UDP may have come back meanwhile.
    pub(in crate::driver) fn handle_tunnel_opened(
        &self,
        now: Instant,
        tunnel: &Arc<Tunnel>,
    ) -> bool {
        self.with(|state| state.handle_tunnel_opened(now, tunnel))
    }

    /// No tunnel could be opened.
    pub(in crate::driver) fn handle_no_tunnel(&self, now: Instant) {
        self.with(|state| state.handle_no_tunnel(now));
    }

    /// A tunnel has ended. Nothing follows from one that was left before.
    pub(in crate::driver) fn handle_tunnel_closed(&self, now: Instant, tunnel: &Arc<Tunnel>) {
        self.with(|state| {
            if state.tunnel.take_if(|own| Arc::ptr_eq(own, tunnel)).is_some() {
                state.handle_no_tunnel(now);
                state.take_other_way(now);
            }
        });
    }

    /// A packet has come through the tunnel that `addr` stands for. QUIC follows nobody to another address during the
    /// handshake. So a connection whose answers over UDP never arrived is given up without a word, and the peer's next
    /// packet begins another.
    pub(in crate::driver) fn handle_tunnelled_from(&self, addr: SocketAddr) {
        let mut state = self.lock();
        let quic = &state.quic;
        if quic.is_handshaking() && quic.remote_address() != addr && quic.stats().frame_rx.acks == 0
        {
            state.is_superseded = true;
            state.end(ConnectionError::TimedOut);
            drop(state);
            self.news.announce_end();
            self.wake();
        }
    }

    pub(super) fn change_way(self: &Arc<Self>, Change { action, dialler, left }: Change) {
        if let Some(tunnel) = left {
            self.endpoint.ways.undivert(dialler.addr, &tunnel);
        }
        match action {
            Action::OpenTunnel | Action::OpenExpress => {
                let wrap = if action == Action::OpenTunnel { Wrap::Tls } else { Wrap::Plain };
                tokio::spawn(dialler.run(wrap, Arc::clone(&self.endpoint), Arc::clone(self)));
            }
            Action::GoDirect => tracing::info!(to = %dialler.addr, "leaving TCP for UDP"),
            // Done by the state itself.
            Action::Probe => {}
        }
    }
}

impl State {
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
                fallback::State::Tunnelled { .. } | fallback::State::Express
            );
        if is_wanted {
            self.tunnel = Some(Arc::clone(tunnel));
            self.take_other_way(now);
        }
        is_wanted
    }

    /// After a change of address another ACP may be in charge.
    pub(super) fn follow_path(&mut self, now: Instant) {
        if self.remote != self.quic.remote_address() {
            self.remote = self.quic.remote_address();
            self.handle_new_path(now);
        }
    }

    /// Packets take another path, even if the peer's address is the same.
    fn handle_new_path(&mut self, now: Instant) {
        let old = std::mem::replace(&mut self.path, Path::of(&self.quic));
        self.path.follow(now, &old);
        self.hedge.handle_new_path(self.since(now));
        self.forecast.handle_new_path();
    }

    /// Packets go another way to the same address. It may carry larger ones, or only smaller ones, and what was lost
    /// on the old one holds nothing up.
    fn take_other_way(&mut self, now: Instant) {
        self.quic.path_changed(now);
        self.handle_new_path(now);
        // What is due leaves at once.
        self.quic.ping();
    }

    /// Whether packets have to go another way.
    pub(in crate::driver) fn choose_way(&mut self, now: Instant) -> Option<Change> {
        let since = self.since(now);
        let (fallback, dialler) = self.fallback.as_mut()?;
        if self.error.is_some() {
            return None;
        }
        if fallback.wants_rtt() {
            // The shortest: between busy hosts the usual one is their schedulers'.
            let shortest = self.path.look(Acp::min_rtt);
            fallback.handle_rtt(if shortest.is_zero() {
                self.quic.rtt()
            } else {
                shortest.min(self.quic.rtt())
            });
        }
        fallback.handle_timeout(since);
        let action = fallback.poll_action()?;
        let dialler = dialler.clone();
        let left = match action {
            Action::Probe => {
                self.probing = true;
                self.quic.ping();
                None
            }
            Action::OpenTunnel | Action::OpenExpress => self.tunnel.take(),
            Action::GoDirect => {
                self.take_other_way(now);
                self.tunnel.take()
            }
        };
        Some(Change { action, dialler, left })
    }

    pub(in crate::driver) fn handle_no_tunnel(&mut self, now: Instant) {
        let since = self.since(now);
        if let Some((fallback, _)) = &mut self.fallback {
            fallback.handle_closed(since);
        }
    }
}
