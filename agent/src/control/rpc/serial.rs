//! Shares a guest's serial console among viewers, because libvirt allows only one connection.
//!
//! Every viewer receives the output and may type. A viewer that falls behind skips output and
//! delays nobody. The libvirt connection closes when the last viewer leaves.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use novacron_protocol::VmId;
use novacron_protocol::wire::call::CallRejection;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, OnceCell, broadcast};
use tokio_util::task::AbortOnDropHandle;

/// Maximum size of one read from the guest or a viewer.
const READ_BYTES: usize = 1 << 10;
/// Number of reads by which a viewer may fall behind before it skips output.
const BACKLOG_READS: usize = 1 << 10;
const SKIP_NOTICE: &[u8] = b"\r\n[output skipped: the connection is too slow]\r\n";

/// A console that its first viewer opens while the others wait.
type ConsoleCell = OnceCell<SharedConsole>;

/// The serial consoles that have viewers on this host.
#[derive(Debug, Default)]
pub(super) struct SerialConsoles(parking_lot::Mutex<BTreeMap<VmId, Weak<ConsoleCell>>>);

#[derive(Debug)]
struct SharedConsole {
    /// Never read; viewers subscribe through it. Closes when the guest's console does.
    output_rx: broadcast::Receiver<Bytes>,
    input: Arc<Mutex<OwnedWriteHalf>>,
    _reader: AbortOnDropHandle<()>,
}

impl SerialConsoles {
    /// Returns the socket of a new viewer. Awaits `open` only if the console is not open yet.
    pub(super) async fn join(
        &self,
        vm: VmId,
        open: impl Future<Output = Result<UnixStream, CallRejection>>,
    ) -> Result<UnixStream, CallRejection> {
        let cell = self.cell(vm);
        let console = cell.get_or_try_init(|| async { open.await.map(SharedConsole::new) }).await?;
        let (output_rx, input) = (console.output_rx.resubscribe(), Arc::clone(&console.input));
        let (near, far) =
            UnixStream::pair().map_err(|error| CallRejection::Unavailable(error.to_string()))?;
        let (from_viewer, to_viewer) = near.into_split();
        tokio::spawn(async move {
            // An error means that the viewer or the guest has disconnected.
            tokio::select! {
                _ = copy_output(output_rx, to_viewer) => {}
                _ = copy_input(from_viewer, &input) => {}
            }
            drop(cell);
        });
        Ok(far)
    }

    fn cell(&self, vm: VmId) -> Arc<ConsoleCell> {
        let mut cells = self.0.lock();
        cells.retain(|_, cell| cell.strong_count() > 0);
        // A slow viewer can still hold the closed console of the guest's previous run.
        let cell = cells.get(&vm).and_then(Weak::upgrade);
        let cell = cell.filter(|cell| cell.get().is_none_or(|it| !it.output_rx.is_closed()));
        let cell = cell.unwrap_or_default();
        cells.insert(vm, Arc::downgrade(&cell));
        cell
    }
}

impl SharedConsole {
    fn new(guest: UnixStream) -> Self {
        let (mut output, input) = guest.into_split();
        let (output_tx, output_rx) = broadcast::channel(BACKLOG_READS);
        let reader = tokio::spawn(async move {
            let mut buffer = vec![0; READ_BYTES];
            while let Ok(len @ 1..) = output.read(&mut buffer).await {
                let _ = output_tx.send(Bytes::copy_from_slice(&buffer[..len]));
            }
        });
        Self {
            output_rx,
            input: Arc::new(Mutex::new(input)),
            _reader: AbortOnDropHandle::new(reader),
        }
    }
}

async fn copy_output(
    mut output_rx: broadcast::Receiver<Bytes>,
    mut viewer: OwnedWriteHalf,
) -> io::Result<()> {
    loop {
        match output_rx.recv().await {
            Ok(bytes) => viewer.write_all(&bytes).await?,
            Err(RecvError::Lagged(_)) => {
                // Skip most of the backlog too, or the viewer would at once fall behind again.
                for _ in 0..BACKLOG_READS * 3 / 4 {
                    let _ = output_rx.try_recv();
                }
                viewer.write_all(SKIP_NOTICE).await?;
            }
            Err(RecvError::Closed) => return Ok(()),
        }
    }
}

async fn copy_input(mut viewer: OwnedReadHalf, guest: &Mutex<OwnedWriteHalf>) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    while let len @ 1.. = viewer.read(&mut buffer).await? {
        guest.lock().await.write_all(&buffer[..len]).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use uuid::Uuid;

    use super::*;

    /// Opens a console, and returns the sockets of the guest and of two viewers.
    async fn open(consoles: &SerialConsoles) -> [UnixStream; 3] {
        let vm = VmId::from_uuid(Uuid::from_u128(1));
        let (guest, port) = UnixStream::pair().unwrap();
        let first = consoles.join(vm, ready(Ok(port))).await.unwrap();
        let second = consoles.join(vm, ready(Err(CallRejection::Busy))).await.unwrap();
        [guest, first, second]
    }

    #[tokio::test]
    async fn viewers_share_the_console_until_the_last_one_leaves() {
        let [mut guest, first, second] = open(&SerialConsoles::default()).await;
        guest.write_u8(b'$').await.unwrap();
        for mut viewer in [first, second] {
            assert_eq!(viewer.read_u8().await.unwrap(), b'$');
            viewer.write_u8(b'x').await.unwrap();
            assert_eq!(guest.read_u8().await.unwrap(), b'x');
        }
        assert!(guest.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn stalled_viewer_blocks_neither_other_viewers_nor_the_next_boot() {
        let consoles = SerialConsoles::default();
        let [mut guest, mut stalled, mut reading] = open(&consoles).await;
        for number in 0..16 * BACKLOG_READS as u64 {
            guest.write_u64(number).await.unwrap();
            assert_eq!(reading.read_u64().await.unwrap(), number);
        }
        guest.write_u8(b'$').await.unwrap();
        drop(guest);
        assert_eq!(reading.read_to_end(&mut Vec::new()).await.unwrap(), 1);

        let [mut guest, mut viewer, _other] = open(&consoles).await;
        guest.write_u8(b'#').await.unwrap();
        assert_eq!(viewer.read_u8().await.unwrap(), b'#');

        let mut seen = Vec::new();
        stalled.read_to_end(&mut seen).await.unwrap();
        assert!(seen.windows(SKIP_NOTICE.len()).any(|it| it == SKIP_NOTICE));
        assert!(seen.ends_with(b"$"));
    }
}
