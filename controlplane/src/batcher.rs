//! Requests that are served together.
//!
//! To wake another thread, or to call another member, costs far more than one more request does. So the first that
//! comes lets all tasks have their turn that can run now, and takes along what they bring. So batches grow with the load.
//!
//! Those of one batch are answered together and tend to come back together. One that is ahead of the others would have
//! a round between the members for itself, again and again: it waits for their *company* instead. Who comes alone after
//! one that was alone waits for nobody.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use novacron_protocol::limits::COMMAND_BYTES_MAX;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::timeout;

/// Requests in one batch.
const BATCH_MAX: usize = 512;
/// Requests that wait for their batch. One more is refused: its client can come back, or ask another member.
const WAITING_MAX: usize = 2_048;
/// A batch waits until it has three quarters of the last one, but for no more than these: beside them a round costs little.
const COMPANY_MAX: usize = 64;
/// Nor for longer. Timers are rounded up to whole milliseconds.
const PATIENCE: Duration = Duration::from_micros(500);

/// What serves a batch.
pub(crate) trait Service: Send + Sync + 'static {
    type Request: Send;
    type Answer: Send;
    /// Batches under way; beyond it requests wait for one to end.
    const BATCHES_MAX: usize;

    /// A batch of several has at most [`COMMAND_BYTES_MAX`] of them.
    fn bytes(request: &Self::Request) -> usize;

    /// Gives as many answers, in their order. It begins after the last request came.
    fn serve(&self, batch: Vec<Self::Request>) -> impl Future<Output = Vec<Self::Answer>> + Send;
}

pub(crate) struct Batcher<S: Service> {
    service: S,
    queue: Mutex<Queue<S>>,
}

/// Why a request has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unserved {
    /// Too many wait; it was not served.
    Busy,
    /// The service gave none, or the runtime ends.
    Unanswered,
}

struct Queue<S: Service> {
    /// Oldest first.
    waiting: Vec<(S::Request, oneshot::Sender<S::Answer>)>,
    /// Those under way, and the one that gathers.
    batches: usize,
    is_gathering: bool,
    /// So many are expected for the next batch.
    company: usize,
    /// Dropped when they are there.
    company_tx: Option<oneshot::Sender<()>>,
}

impl<S: Service> Batcher<S> {
    pub(crate) fn new(service: S) -> Arc<Self> {
        let queue = Queue {
            waiting: Vec::new(),
            batches: 0,
            is_gathering: false,
            company: 0,
            company_tx: None,
        };
        Arc::new(Self { service, queue: Mutex::new(queue) })
    }

    pub(crate) fn service(&self) -> &S {
        &self.service
    }

    /// May be cancelled: a request that still waits then is not served.
    pub(crate) async fn ask(self: &Arc<Self>, request: S::Request) -> Result<S::Answer, Unserved> {
        let (reply, answer) = oneshot::channel();
        self.change(|queue| queue.push(request, reply))?;
        answer.await.map_err(|_| Unserved::Unanswered)
    }

    /// Changes the queue, and begins a batch if that makes one due.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut Queue<S>) -> T) -> T {
        let mut queue = self.queue();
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
        let company = self.queue().expect_company();
        if let Some(company) = company {
            let _ = timeout(PATIENCE, company).await;
        }
        let (batch, replies) = self.change(Queue::take_batch);
        if !batch.is_empty() {
            let answers = self.service.serve(batch).await;
            replies.into_iter().zip(answers).for_each(|(reply, answer)| _ = reply.send(answer));
        }
        self.change(|queue| queue.batches -= 1);
    }

    fn queue(&self) -> MutexGuard<'_, Queue<S>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Service> std::fmt::Debug for Batcher<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batcher").finish_non_exhaustive()
    }
}

impl<S: Service> Queue<S> {
    fn push(
        &mut self,
        request: S::Request,
        reply: oneshot::Sender<S::Answer>,
    ) -> Result<(), Unserved> {
        if self.waiting.len() >= WAITING_MAX {
            self.forget_abandoned();
        }
        if self.waiting.len() >= WAITING_MAX {
            return Err(Unserved::Busy);
        }
        self.waiting.push((request, reply));
        if self.waiting.len() >= self.company {
            self.company_tx = None;
        }
        Ok(())
    }

    /// What ends when the company is there; `None` when it is already.
    fn expect_company(&mut self) -> Option<oneshot::Receiver<()>> {
        (self.waiting.len() < self.company).then(|| {
            let (company_tx, company) = oneshot::channel();
            self.company_tx = Some(company_tx);
            company
        })
    }

    /// Nobody waits any more for what its client has given up.
    fn forget_abandoned(&mut self) {
        self.waiting.retain(|(_, reply)| !reply.is_closed());
    }

    /// As many as fit a batch, and one in any case.
    fn take_batch(&mut self) -> (Vec<S::Request>, Vec<oneshot::Sender<S::Answer>>) {
        self.is_gathering = false;
        self.forget_abandoned();
        let mut bytes = 0;
        let fitting = self.waiting.iter().take(BATCH_MAX).take_while(|(request, _)| {
            bytes += S::bytes(request);
            bytes <= COMMAND_BYTES_MAX
        });
        let count = fitting.count().max(self.waiting.len().min(1));
        self.company = (count * 3 / 4).min(COMPANY_MAX);
        self.waiting.drain(..count).unzip()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    /// Requests are their own length, and are told how many were in their batch.
    struct Count;

    impl Service for Count {
        type Request = usize;
        type Answer = usize;
        const BATCHES_MAX: usize = 1;

        fn bytes(len: &usize) -> usize {
            *len
        }

        async fn serve(&self, batch: Vec<usize>) -> Vec<usize> {
            vec![batch.len(); batch.len()]
        }
    }

    #[tokio::test]
    async fn a_batch_has_what_fits_and_at_least_one_request() {
        let batcher = Batcher::new(Count);
        let asked = [10, COMMAND_BYTES_MAX + 1, 1, 2].map(|len| batcher.ask(len));
        assert_eq!(join_all(asked).await, [1, 1, 2, 2].map(Ok));
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_ahead_of_the_last_batch_waits_for_its_company() {
        let batcher = Batcher::new(Count);
        let come = |count| join_all((0..count).map(|_| batcher.ask(1)));
        come(8).await;
        let began = Instant::now();
        let late = async {
            for _ in 0..10 {
                yield_now().await;
            }
            come(5).await
        };
        assert_eq!(tokio::join!(batcher.ask(1), late), (Ok(6), vec![Ok(6); 5]));
        assert_eq!(began.elapsed(), Duration::ZERO, "it left when they were there");
    }

    #[tokio::test(start_paused = true)]
    async fn company_that_does_not_come_is_waited_for_once() {
        let batcher = Batcher::new(Count);
        join_all([1; 8].map(|len| batcher.ask(len))).await;
        for waited_ms in [1, 0, 0] {
            let began = Instant::now();
            assert_eq!(batcher.ask(1).await, Ok(1));
            assert_eq!(began.elapsed().as_millis(), waited_ms);
        }
    }

    #[test]
    fn a_full_queue_takes_no_more_until_somebody_gives_up() {
        let batcher = Batcher::new(Count);
        let come = |_| {
            let (reply, answer) = oneshot::channel();
            batcher.queue().push(1, reply).map(|()| answer)
        };
        let mut answers: Vec<_> = (0..WAITING_MAX).map(come).collect();
        assert_eq!(come(0).unwrap_err(), Unserved::Busy);
        answers.pop();
        come(0).unwrap();
        assert_eq!(batcher.queue().take_batch().0.len(), BATCH_MAX);
    }
}
