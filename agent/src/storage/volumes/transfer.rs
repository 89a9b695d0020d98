//! Moves a detached volume to another pool, in the background.
//!
//! The copy becomes the volume before the original is deleted, so a crash can leave two but never
//! none. That step needs a recent request, because a host that is cut off may have been removed, or
//! its move cancelled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_protocol::limits::{DISK_MOVES_PER_HOST_MAX, VOLUMES_PER_HOST_MAX};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{Name, VolumeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{ENDING, VolumeStore};
use crate::backend::PoolKey;
use crate::blocking;
use crate::disk::{StorageError, StorageResult};

/// The moves that are running, or whose failure nobody has been told.
pub(super) type VolumeMoves = Arc<Mutex<BTreeMap<VolumeId, VolumeMove>>>;
type MoveResult = watch::Receiver<Option<StorageResult<()>>>;

#[derive(Debug)]
pub(super) struct VolumeMove {
    /// The source and destination pools.
    pools: [Option<Name>; 2],
    cancellation: CancellationToken,
    /// When the control plane last asked for the move.
    asked_at: Arc<Mutex<Instant>>,
    result: MoveResult,
}

/// Folder of incomplete copies.
const DRAFTS: &str = "moving";
/// How long a request waits for the copy. Shorter than the timeout of the call.
const WAIT: Duration = Duration::from_secs(3);

/// How long a request allows a finished copy to replace the original. No longer than the control
/// plane takes to find a host disconnected.
const REQUEST_TTL: Duration = Duration::from_secs(10);
/// How long a finished copy waits for such a request before it is discarded.
const UNCLAIMED_MAX: Duration = Duration::from_secs(24 * 3600);

impl VolumeStore {
    /// Starts moving volume `id` from the first of `pools` to the second, unless that move is running.
    /// Returns `None` if it has not ended after a few seconds.
    pub(crate) async fn await_move(
        &self,
        id: VolumeId,
        pools: [Option<Name>; 2],
        is_cancelled: bool,
    ) -> Option<StorageResult<()>> {
        let mut result = match self.begin_move(id, pools, is_cancelled)? {
            Ok(result) => result,
            Err(error) => return Some(Err(error)),
        };
        let ended = timeout(WAIT, result.wait_for(Option::is_some)).await.ok()?.ok()?.clone();
        self.moves.lock().retain(|_, other| !other.result.same_channel(&result));
        ended
    }

    /// Returns `None` while an earlier move of the volume is ending.
    fn begin_move(
        &self,
        id: VolumeId,
        pools: [Option<Name>; 2],
        is_cancelled: bool,
    ) -> Option<StorageResult<MoveResult>> {
        let mut moves = self.moves.lock();
        let keeps_failures = moves.len() < VOLUMES_PER_HOST_MAX;
        moves.retain(|_, known| {
            known.result.borrow().as_ref().is_none_or(|end| keeps_failures && end.is_err())
        });
        let running = moves.values().filter(|known| known.result.borrow().is_none()).count();
        match moves.get(&id) {
            Some(known) if known.pools == pools => {
                if is_cancelled {
                    known.cancellation.cancel();
                }
                *known.asked_at.lock() = Instant::now();
                return Some(Ok(known.result.clone()));
            }
            // A volume has one move at a time, so the control plane has given the earlier one up.
            Some(known) if known.result.borrow().is_none() => {
                known.cancellation.cancel();
                return None;
            }
            _ if running >= DISK_MOVES_PER_HOST_MAX && !is_cancelled => {
                return Some(Err(refused("its host is moving too many others")));
            }
            _ => {}
        }
        let ((result_tx, result), store) = (watch::channel(None), self.clone());
        let (cancellation, [from, to]) = (CancellationToken::new(), pools.clone());
        let asked_at = Arc::new(Mutex::new(Instant::now()));
        let known = VolumeMove {
            pools,
            cancellation: cancellation.clone(),
            asked_at: Arc::clone(&asked_at),
            result: result.clone(),
        };
        moves.insert(id, known);
        tokio::spawn(async move {
            // A cancelled move still has to find out whether an earlier run has finished.
            let transfer = move || {
                let should_abort = || is_cancelled || cancellation.is_cancelled();
                store.transfer(id, from.as_ref(), to.as_ref(), &should_abort, &|| {
                    asked_at.lock().elapsed()
                })
            };
            let ended = blocking::run_long(transfer).await;
            result_tx
                .send_replace(Some(ended.unwrap_or_else(|error| Err(refused(&error.to_string())))));
        });
        Some(Ok(result))
    }

    /// Moves volume `id` between two pools. Blocks until it has moved. Idempotent. `request_age` gives the
    /// time since the move was last asked for.
    pub(super) fn transfer(
        &self,
        id: VolumeId,
        from: Option<&Name>,
        to: Option<&Name>,
        should_abort: &dyn Fn() -> bool,
        request_age: &dyn Fn() -> Duration,
    ) -> StorageResult<()> {
        let (volume, original) = match (self.find_in(from, id)?, self.find_in(to, id)?) {
            (Some(found), None) => found,
            (None, Some(_)) => return Ok(()),
            (None, None) => return Err(refused("it no longer exists")),
            (Some(_), Some(_)) => return Err(refused("the destination has a copy of it already")),
        };
        if original.location().has_snapshots()? {
            return Err(refused("it holds snapshots of its former VM, which would be lost"));
        }
        let size = volume.size;
        let moved = Volume { pool: to.cloned(), ..volume };
        let copy = self.disk_of(&moved)?;
        for stale in copy.backend.list(DRAFTS)?.iter().filter(|it| it.starts_with(&id.to_string()))
        {
            copy.backend.remove(&PoolKey::new(DRAFTS, stale))?;
        }
        copy.check_room_for(&original)?;
        // Another host may be asked for the same move.
        let draft = PoolKey::new(DRAFTS, format!("{id}.{}{ENDING}", Uuid::new_v4()));
        let running = self.dirs.copies.begin(id.as_uuid(), should_abort);
        copy.backend.import(&draft, &original.location(), None, &running)?;
        while (REQUEST_TTL..UNCLAIMED_MAX).contains(&request_age()) && !should_abort() {
            std::thread::sleep(WAIT);
        }
        let is_wanted =
            request_age() < REQUEST_TTL && !should_abort() && self.disk_of(&moved).is_ok();
        let published = original.size().and_then(|now| match now == Some(size) {
            true if !is_wanted => Err(refused("the move was cancelled, or its pool deleted")),
            true => copy.backend.rename(&draft, &copy.key),
            false => Err(refused("it was attached, resized or deleted during the copy")),
        });
        published.inspect_err(|_| drop(copy.backend.remove(&draft)))?;
        let removed = original.backend.remove(&original.key);
        self.handle_change(to, Some(id));
        self.handle_change(from, None);
        removed
    }
}

fn refused(cause: &str) -> StorageError {
    StorageError::Refused(format!("cannot move the volume: {cause}"))
}
