//! Reaches a member by any way that the network allows: directly, on port 443, or through a proxy.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use novacron_protocol::DialAddress;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::ConnectError;
use super::dial::DialTarget;
use crate::dns;
use crate::driver::IndirectRoute;
use crate::web::{self, WebError};

/// Delay before each attempt to dial a member's last IP address while a DNS lookup is pending.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);
/// Time for which only the member's own port is tried. It includes the fallback from UDP to TCP.
const HEAD_START: Duration = Duration::from_millis(1_500);
/// The same if there is a proxy, which the network probably requires.
const HEAD_START_WITH_PROXY: Duration = Duration::from_millis(500);

/// Calls `connect` for each IP address of `address` in turn. `last` is where the member was reached
/// before. It is dialled if the DNS lookup fails or is slow.
///
/// `seen` receives the address that is being tried.
pub(crate) async fn directly<T, F>(
    address: &DialAddress,
    last: Option<SocketAddr>,
    seen: &Mutex<Option<SocketAddr>>,
    connect: impl Fn(DialTarget) -> F,
) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    let redial = async {
        let addr = last?;
        loop {
            sleep(SLOW_LOOKUP).await;
            if let Ok(session) = Box::pin(connect(DialTarget::direct(addr))).await {
                break Some(session);
            }
        }
    };
    let found = tokio::select! {
        found = dns::resolve(address) => found,
        Some(session) = redial => return Ok(session),
    };
    let addrs = found.or_else(|error| last.map(|addr| vec![addr]).ok_or(error))?;
    let mut failure = None;
    for addr in addrs {
        *seen.lock() = Some(addr);
        match Box::pin(connect(DialTarget::direct(addr))).await {
            Ok(session) => return Ok(session),
            Err(ConnectError::Unreachable { .. }) if failure.is_some() => {}
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.expect("a resolved name has at least one address"))
}

/// Like [`directly`], but changes to the member's web port as soon as that is open.
///
/// Only one handshake runs at a time, because a member keeps only the last session of a host.
pub(crate) async fn by_any_route<T, F>(
    address: &DialAddress,
    last: Option<SocketAddr>,
    connect: impl Fn(DialTarget) -> F,
) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    let (seen, has_failed) = (Mutex::new(None), Notify::new());
    let has_proxy = web::has_proxy(address);
    let mut web = pin!(async {
        let head_start = if has_proxy { HEAD_START_WITH_PROXY } else { HEAD_START };
        let _ = timeout(head_start, has_failed.notified()).await;
        let (address, seen) = (address.clone(), seen.lock().or(last));
        IndirectRoute::open(move || web::open(address.clone(), seen)).await
    });
    let mut direct = Box::pin(directly(address, last, &seen, &connect));
    let (direct_error, opened) = tokio::select! {
        connected = &mut direct => match connected {
            Err(error) if error.may_be_blocked() => {
                has_failed.notify_one();
                (Some(error), web.await)
            }
            other => return other,
        },
        opened = &mut web => (None, opened),
    };
    let web_error = match opened {
        Ok(route) => {
            drop(direct);
            let addr = *seen.lock();
            return Box::pin(connect(DialTarget::indirect(route, addr))).await;
        }
        Err(error) => error,
    };
    let connected = match direct_error {
        Some(error) => Err(error),
        None => direct.await,
    };
    connected.map_err(|error| match web_error {
        WebError::Absent(_) => error,
        blocked if error.may_be_blocked() => ConnectError::Blocked(blocked),
        _ => error,
    })
}
