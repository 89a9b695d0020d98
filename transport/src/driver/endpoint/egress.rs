//! Gives a connection a socket on one of the host's uplinks, and another when it should move.

use std::io;
use std::sync::Arc;

use socket2::SockRef;

use super::EndpointShared;
use crate::driver::config;
use crate::driver::connection::ConnectionShared;
use crate::driver::router::Egress;
use crate::driver::socket::OffloadSocket;
use crate::uplinks::UplinkLease;

impl EndpointShared {
    pub(super) fn open_egress(&self, lease: UplinkLease) -> io::Result<Arc<Egress>> {
        let mut local = self.router.udp.local_addr()?;
        local.set_port(0);
        let socket = config::socket(local)?;
        // Without its interface, the connection follows the routes until the probes have noticed.
        if let Err(error) = SockRef::from(&socket).bind_device(Some(lease.interface().as_bytes())) {
            tracing::warn!(interface = lease.interface(), %error, "cannot use the uplink");
            lease.suspect();
        }
        Ok(Arc::new(Egress { udp: OffloadSocket::new(socket)?, lease }))
    }

    /// Receives the packets of `connection` on whichever uplink it should use, until it closes.
    pub(super) async fn follow_uplinks(
        self: Arc<Self>,
        connection: Arc<ConnectionShared>,
        mut egress: Arc<Egress>,
    ) {
        let mut results_rx = egress.lease.all.subscribe();
        results_rx.mark_changed();
        let follow = async {
            loop {
                let next = async {
                    loop {
                        results_rx.changed().await.expect("the uplinks are static");
                        if let Some(Ok(next)) = egress.lease.better().map(|it| self.open_egress(it))
                        {
                            return next;
                        }
                    }
                };
                let next = tokio::select! {
                    next = next => next,
                    never = self.receive_all(&egress.udp) => match never {},
                };
                tracing::info!(
                    interface = next.lease.interface(),
                    "a session moves to another uplink"
                );
                egress = next;
                connection.move_to_uplink(Arc::clone(&egress));
            }
        };
        tokio::select! {
            () = connection.watch_uplink() => {}
            () = follow => {}
        }
    }
}
