//! Combines concurrent Raft proposals or reads into batches.
//!
//! Waking the Raft thread or calling another member is expensive, and a batch pays that cost only
//! once. The task that builds a batch first yields, so that other tasks can queue their requests.
//! Batches thus grow with load.
//!
//! Clients whose requests shared a batch get their responses together, so they tend to send their
//! next requests at almost the same time. Sending the first of these immediately would spend a
//! whole Raft round trip on one request. Each batch is therefore delayed briefly, until it is
//! nearly as large as the previous one. A lone client that sends one request at a time is never
//! delayed.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::limits::COMMAND_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::timeout;

/// Maximum number of requests in a batch.
const BATCH_MAX: usize = 512;
/// Maximum number of queued requests. Further requests are rejected as busy.
const WAITING_MAX: usize = 2_048;
/// Upper limit on the target number of requests in a batch. Larger batches would barely reduce the
/// cost per request. The target is `min(TARGET_SIZE_MAX, 3/4 * size of the previous batch)`.
const TARGET_SIZE_MAX: usize = 64;
/// Maximum time to wait for more requests before sending a batch. The actual wait can be longer,
/// because Tokio rounds timers up to whole milliseconds.
const LINGER: Duration = Duration::from_micros(500);

/// Processes batches of requests for a [`Batcher`].
pub(crate) trait BatchService: Send + Sync + 'static {
    type Request: Send;
    type Response: Send;
    /// Maximum number of request batches processed concurrently.
    const BATCHES_MAX: usize;

    /// Returns a request's size. A batch of several requests has at most [`COMMAND_BYTES_MAX`]
    /// bytes.
    fn bytes(request: &Self::Request) -> usize;

    /// Processes a batch and returns one response per request, in order. All requests in the batch
    /// were submitted before this call.
    fn serve(&self, batch: Vec<Self::Request>) -> impl Future<Output = Vec<Self::Response>> + Send;
}

pub(crate) struct Batcher<S: BatchService> {
    service: S,
    queue: Mutex<PendingRequests<S>>,
}

/// Error from submitting a request to a [`Batcher`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchError {
    /// The queue is full; the request was not processed.
    Busy,
    /// The request got no response, because [`BatchService::serve`] returned none for it or the
    /// Tokio runtime is shutting down.
    NoResponse,
}

struct PendingRequests<S: BatchService> {
    /// Queued requests, oldest first.
    waiting: Vec<(S::Request, oneshot::Sender<S::Response>)>,
    /// Number of unfinished request batches: those being processed, plus the one being filled, if
    /// any.
    batches: usize,
    is_gathering: bool,
    /// Number of queued requests to wait for before sending the next batch. The wait times out
    /// after `LINGER`.
    target_size: usize,
    /// Dropped when `target_size` requests are queued, which wakes the task that sends them as a
    /// batch.
    filled_tx: Option<oneshot::Sender<()>>,
}

impl<S: BatchService> Batcher<S> {
    pub(crate) fn new(service: S) -> Arc<Self> {
        let queue = PendingRequests {
            waiting: Vec::new(),
            batches: 0,
            is_gathering: false,
            target_size: 0,
            filled_tx: None,
        };
        Arc::new(Self { service, queue: Mutex::new(queue) })
    }

    pub(crate) fn service(&self) -> &S {
        &self.service
    }

    /// Submits a request and waits for its response. Cancelling the future withdraws a request that
    /// is still queued.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        request: S::Request,
    ) -> Result<S::Response, BatchError> {
        let (reply, response) = oneshot::channel();
        self.change(|queue| queue.push(request, reply))?;
        response.await.map_err(|_| BatchError::NoResponse)
    }

    /// Calls `change` on the request queue. If the queue then has requests, spawns a task to
    /// process them as a batch. No task is spawned while another is still filling its batch, or
    /// while `S::BATCHES_MAX` batches are in progress.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut PendingRequests<S>) -> T) -> T {
        let mut queue = self.queue.lock();
        let changed = change(&mut queue);
        if !queue.waiting.is_empty() && !queue.is_gathering && queue.batches < S::BATCHES_MAX {
            queue.is_gathering = true;
            queue.batches += 1;
            drop(queue);
            tokio::spawn(Arc::clone(self).serve_batch());
        }
        changed
    }

    async fn serve_batch(self: Arc<Self>) {
        yield_now().await;
        let filled = self.queue.lock().wait_for_target();
        if let Some(filled) = filled {
            let _ = timeout(LINGER, filled).await;
        }
        let (batch, replies) = self.change(PendingRequests::take_batch);
        if !batch.is_empty() {
            let responses = self.service.serve(batch).await;
            replies
                .into_iter()
                .zip(responses)
                .for_each(|(reply, response)| _ = reply.send(response));
        }
        self.change(|queue| queue.batches -= 1);
    }
}

impl<S: BatchService> std::fmt::Debug for Batcher<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batcher").finish_non_exhaustive()
    }
}

impl<S: BatchService> PendingRequests<S> {
    fn push(
        &mut self,
        request: S::Request,
        reply: oneshot::Sender<S::Response>,
    ) -> Result<(), BatchError> {
        if self.waiting.len() >= WAITING_MAX {
            self.drop_cancelled();
        }
        if self.waiting.len() >= WAITING_MAX {
            return Err(BatchError::Busy);
        }
        self.waiting.push((request, reply));
        if self.waiting.len() >= self.target_size {
            self.filled_tx = None;
        }
        Ok(())
    }

    /// Returns a future that completes once `target_size` requests are queued. Returns `None` if
    /// that many are already queued.
    fn wait_for_target(&mut self) -> Option<oneshot::Receiver<()>> {
        (self.waiting.len() < self.target_size).then(|| {
            let (filled_tx, filled) = oneshot::channel();
            self.filled_tx = Some(filled_tx);
            filled
        })
    }

    fn drop_cancelled(&mut self) {
        self.waiting.retain(|(_, reply)| !reply.is_closed());
    }

    /// Dequeues as many requests as fit in a batch. An oversized request forms a batch by itself.
    fn take_batch(&mut self) -> (Vec<S::Request>, Vec<oneshot::Sender<S::Response>>) {
        self.is_gathering = false;
        self.drop_cancelled();
        let mut bytes = 0;
        let fitting = self.waiting.iter().take(BATCH_MAX).take_while(|(request, _)| {
            bytes += S::bytes(request);
            bytes <= COMMAND_BYTES_MAX
        });
        let count = fitting.count().max(self.waiting.len().min(1));
        self.target_size = (count * 3 / 4).min(TARGET_SIZE_MAX);
        self.waiting.drain(..count).unzip()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    /// Test service whose requests are integers that stand for a size in bytes. Each response is
    /// the number of requests that were batched together.
    struct Count;

    impl BatchService for Count {
        type Request = usize;
        type Response = usize;
        const BATCHES_MAX: usize = 1;

        fn bytes(len: &usize) -> usize {
            *len
        }

        async fn serve(&self, batch: Vec<usize>) -> Vec<usize> {
            vec![batch.len(); batch.len()]
        }
    }

    #[tokio::test]
    async fn batch_respects_the_size_limit_but_is_never_empty() {
        let batcher = Batcher::new(Count);
        let submitted = [10, COMMAND_BYTES_MAX + 1, 1, 2].map(|len| batcher.submit(len));
        assert_eq!(join_all(submitted).await, [1, 1, 2, 2].map(Ok));
    }

    #[tokio::test(start_paused = true)]
    async fn early_request_lingers_for_the_target_size() {
        let batcher = Batcher::new(Count);
        let submit = |count| join_all((0..count).map(|_| batcher.submit(1)));
        submit(8).await;
        let started_at = Instant::now();
        let late = async {
            for _ in 0..10 {
                yield_now().await;
            }
            submit(5).await
        };
        assert_eq!(tokio::join!(batcher.submit(1), late), (Ok(6), vec![Ok(6); 5]));
        assert_eq!(started_at.elapsed(), Duration::ZERO, "the batch starts as soon as it is full");
    }

    #[tokio::test(start_paused = true)]
    async fn batch_lingers_only_once_after_load_drops() {
        let batcher = Batcher::new(Count);
        join_all([1; 8].map(|len| batcher.submit(len))).await;
        for waited_ms in [1, 0, 0] {
            let started_at = Instant::now();
            assert_eq!(batcher.submit(1).await, Ok(1));
            assert_eq!(started_at.elapsed().as_millis(), waited_ms);
        }
    }

    #[test]
    fn full_queue_rejects_until_a_request_is_cancelled() {
        let batcher = Batcher::new(Count);
        let submit = |_| {
            let (reply, response) = oneshot::channel();
            batcher.queue.lock().push(1, reply).map(|()| response)
        };
        let mut responses: Vec<_> = (0..WAITING_MAX).map(submit).collect();
        assert_eq!(submit(0).unwrap_err(), BatchError::Busy);
        responses.pop();
        submit(0).unwrap();
        assert_eq!(batcher.queue.lock().take_batch().0.len(), BATCH_MAX);
    }
}
