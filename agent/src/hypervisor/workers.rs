//! Async access to the hypervisor, with a concurrency limit and a timeout per call.
//!
//! Hypervisor calls block, and libvirt's client can hang forever if its daemon is killed during a
//! call. A call that times out is abandoned and stops counting towards the limit, so that a hung VM
//! does not block the others. Calls beyond the limit wait in FIFO order; that queue is bounded
//! because each VM has one task at a time.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::migrations::MigrationDriver;
use super::{Hypervisor, HypervisorError, HypervisorResult};
use crate::blocking;

/// Maximum concurrent hypervisor calls. A higher limit does not increase libvirt's throughput.
const CALLS_MAX: usize = 4;
/// A hung hypervisor call stops counting towards [`CALLS_MAX`], but still occupies a thread. This
/// constant limits the number of such extra threads.
const HUNG_MAX: usize = 28;
/// Default timeout of a hypervisor call; longer than the 30 s that libvirt itself waits for a busy
/// domain.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// A closure that calls the hypervisor on a worker thread.
pub(crate) trait DriverCall<T>:
    FnOnce(&dyn Hypervisor) -> HypervisorResult<T> + Send + 'static
{
}

impl<T, F: FnOnce(&dyn Hypervisor) -> HypervisorResult<T> + Send + 'static> DriverCall<T> for F {}

/// Runs hypervisor calls on worker threads. Clones share the same concurrency limit.
#[derive(Debug, Clone)]
pub struct HypervisorWorkers {
    hypervisor: Arc<dyn Hypervisor>,
    slots: Arc<Semaphore>,
    hung: Arc<Semaphore>,
    timeout: Duration,
}

impl HypervisorWorkers {
    /// Creates a worker pool for calls to `hypervisor`, with the default call timeout. The pool
    /// does not share its concurrency limit with other pools.
    pub fn new(hypervisor: &Arc<dyn Hypervisor>) -> Self {
        Self {
            hypervisor: Arc::clone(hypervisor),
            slots: Arc::new(Semaphore::new(CALLS_MAX)),
            hung: Arc::new(Semaphore::new(HUNG_MAX)),
            timeout: CALL_TIMEOUT,
        }
    }

    /// Sets the timeout of each hypervisor call. Time spent queued behind other calls does not
    /// count.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the hypervisor driver. Async code may call only its non-blocking methods directly.
    pub(crate) fn hypervisor(&self) -> &Arc<dyn Hypervisor> {
        &self.hypervisor
    }

    /// Runs the hypervisor call `call` as soon as the concurrency limit allows. Fails with
    /// [`HypervisorError::TimedOut`] if the call hangs.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        call: impl DriverCall<T>,
    ) -> HypervisorResult<T> {
        let (result_tx, result_rx) = oneshot::channel();
        // Run the call in a separate task, so that the concurrency limit and timeout still apply if
        // the caller is cancelled.
        tokio::spawn(self.clone().supervise(call, result_tx));
        result_rx.await.unwrap_or(Err(HypervisorError::TimedOut))
    }

    /// Runs a migration operation through [`Self::call`].
    pub(crate) async fn call_migration<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn MigrationDriver) -> HypervisorResult<T> + Send + 'static,
    ) -> HypervisorResult<T> {
        self.call(|hypervisor| call(hypervisor.migrations()?)).await
    }

    /// Runs `call` immediately and without a timeout, for work such as a migration that takes hours.
    pub(crate) async fn call_unlimited<T: Send + 'static>(
        &self,
        call: impl DriverCall<T>,
    ) -> HypervisorResult<T> {
        let hypervisor = Arc::clone(&self.hypervisor);
        blocking::run_long(move || call(&*hypervisor)).await?
    }

    async fn supervise<T: Send + 'static>(
        self,
        call: impl DriverCall<T>,
        result_tx: oneshot::Sender<HypervisorResult<T>>,
    ) {
        let slot = self.slots.acquire().await;
        let mut running = pin!(self.call_unlimited(call));
        if let Ok(result) = timeout(self.timeout, &mut running).await {
            let _ = result_tx.send(result);
            return;
        }
        let hung = self.hung.try_acquire();
        let _ = result_tx.send(Err(HypervisorError::TimedOut));
        if hung.is_ok() {
            // Drop the hung hypervisor connection before admitting the next call, which could
            // otherwise hang on the same connection.
            let hypervisor = Arc::clone(&self.hypervisor);
            let _ = blocking::run_long(move || hypervisor.handle_hang()).await;
            drop(slot);
        } else {
            tracing::error!("too many hypervisor calls are stuck; restart the libvirt daemon");
        }
        let _ = running.await;
        tracing::info!("a hypervisor call returned after its timeout");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::*;
    use crate::hypervisor::Simulated;
    use crate::hypervisor::testing::recorded;

    /// Returns a worker pool with `count` timed-out hypervisor calls, which hang until the returned
    /// channel senders are dropped.
    async fn with_hung_calls(count: usize) -> (HypervisorWorkers, Vec<Sender<()>>) {
        let dir = tempfile::tempdir().unwrap();
        let simulated = Simulated::open("sim://", dir.path(), recorded().0).unwrap();
        let workers = HypervisorWorkers::new(&(Arc::new(simulated) as Arc<dyn Hypervisor>));
        let expiring = workers.clone().with_timeout(Duration::from_millis(1));
        let mut releases = Vec::new();
        for _ in 0..count {
            let (release_tx, release_rx) = channel();
            releases.push(release_tx);
            let result = expiring.call(move |_| Ok(release_rx.recv())).await;
            assert_eq!(result, Err(HypervisorError::TimedOut));
        }
        (workers, releases)
    }

    #[tokio::test]
    async fn hung_calls_free_their_slots() {
        let (workers, _releases) = with_hung_calls(CALLS_MAX).await;
        assert_eq!(workers.call(|_| Ok(7)).await, Ok(7));
    }

    #[tokio::test]
    async fn hung_call_that_returns_no_longer_counts_as_hung() {
        let (workers, releases) = with_hung_calls(1).await;
        assert_eq!(workers.hung.available_permits(), HUNG_MAX - 1);
        drop(releases);
        let all = workers.hung.acquire_many(HUNG_MAX as u32);
        assert!(timeout(CALL_TIMEOUT, all).await.is_ok());
    }

    #[tokio::test]
    async fn calls_wait_once_too_many_hang() {
        let (workers, releases) = with_hung_calls(HUNG_MAX + CALLS_MAX).await;
        assert_eq!(workers.slots.available_permits(), 0);
        drop(releases);
        assert_eq!(workers.call(|_| Ok(7)).await, Ok(7));
    }
}
