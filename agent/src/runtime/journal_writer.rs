//! The journal writer thread. The agent acts on a change only after it is journaled, so a dedicated
//! thread keeps journal writes from queuing behind other disk work. On a full disk, the thread
//! waits for space.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use novacron_agent_core::JournalUpdate;
use novacron_protocol::wire::signed::SignedDesiredSet;
use tokio::sync::mpsc;

use super::input::LoopInput;
use crate::journal::ballast::Ballast;
use crate::journal::{JournalError, JournalStore};

/// Handle to the thread that writes the journal, the agent's on-disk state. Dropping the handle
/// waits for the last write and closes the journal.
#[derive(Debug)]
pub(super) struct JournalWriter {
    /// Channel that sends updates to the journal writer thread; `None` only during drop.
    changes_tx: Option<Sender<(JournalUpdate, Option<SignedDesiredSet>)>>,
    thread: Option<JoinHandle<()>>,
}

/// Delay before retrying a journal write that failed because the disk is full. The agent reserves
/// some disk space for this case and frees it first. The delay applies only if the write still
/// fails.
const DISK_FULL_RETRY: Duration = Duration::from_secs(1);

impl JournalWriter {
    pub(super) fn start(
        journal: JournalStore,
        inputs_tx: mpsc::Sender<LoopInput>,
    ) -> io::Result<Self> {
        let (changes_tx, changes_rx) = channel();
        let thread = std::thread::Builder::new()
            .name("journal".to_owned())
            .spawn(move || write_changes(journal, &changes_rx, &inputs_tx))?;
        Ok(Self { changes_tx: Some(changes_tx), thread: Some(thread) })
    }

    /// Queues `change` for writing to the journal. If `change` contains new desired state, `signed`
    /// is that state with the control plane's signature.
    pub(super) fn persist(&self, change: JournalUpdate, signed: Option<SignedDesiredSet>) {
        let changes_tx = self.changes_tx.as_ref().expect("the sender exists until drop");
        changes_tx.send((change, signed)).expect("the writer thread outlives the event loop");
    }
}

impl Drop for JournalWriter {
    fn drop(&mut self) {
        self.changes_tx = None;
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn write_changes(
    mut journal: JournalStore,
    changes_rx: &Receiver<(JournalUpdate, Option<SignedDesiredSet>)>,
    inputs_tx: &mpsc::Sender<LoopInput>,
) {
    while let Ok((change, signed)) = changes_rx.recv() {
        let mut written = journal.persist(&change, signed.clone());
        while matches!(written, Err(JournalError::Full { .. })) {
            match reopen_with_space(journal, changes_rx) {
                Some(Ok(opened)) => journal = opened,
                Some(Err(error)) => {
                    let _ = inputs_tx.blocking_send(LoopInput::Persisted(Err(error)));
                    return;
                }
                None => return,
            }
            written = journal.persist(&change, signed.clone());
        }
        // The send fails only while the agent is stopping.
        let _ = inputs_tx.blocking_send(LoopInput::Persisted(written));
    }
}

/// Reopens the journal after a disk-full error, once space may be available. Returns `None` if the
/// agent stops first.
fn reopen_with_space(
    journal: JournalStore,
    changes_rx: &Receiver<(JournalUpdate, Option<SignedDesiredSet>)>,
) -> Option<Result<JournalStore, JournalError>> {
    let dir = journal.dir().to_owned();
    drop(journal);
    let mut may_fit = Ballast::of(&dir).release_chunk();
    loop {
        // Use `recv_timeout` as a sleep that ends early when the agent shuts down. It cannot
        // consume a journal update, because none is sent until the current write completes.
        if !may_fit && changes_rx.recv_timeout(DISK_FULL_RETRY) != Err(RecvTimeoutError::Timeout) {
            return None;
        }
        match JournalStore::open(&dir, |_| true) {
            Err(JournalError::Full { .. }) => may_fit = false,
            opened => return Some(opened.map(|(journal, _)| journal)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::desired_vm;
    use novacron_agent_core::VmProgress;
    use std::fs::{self, File};
    use std::io::Write as _;
    use std::path::Path;
    use std::process::Command;

    fn restarted(restarts: u32) -> JournalUpdate {
        let counts = VmProgress { restarts, ..VmProgress::default() };
        JournalUpdate { counts: [(desired_vm(1).id, counts)].into(), ..JournalUpdate::default() }
    }

    /// A file system of 32 MiB.
    struct SmallDisk(tempfile::TempDir);

    impl SmallDisk {
        /// Mounts a 32 MiB tmpfs.
        fn mount() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", "size=32m", "tmpfs"]).arg(dir.path());
            assert!(mount.status().unwrap().success(), "cannot mount a tmpfs");
            Self(dir)
        }

        /// Fills the file system, as a guest would.
        fn fill(&self) {
            let mut file = File::options().append(true).create(true).open(self.guest()).unwrap();
            while file.write_all(&[7; 4096]).is_ok() {}
        }

        fn guest(&self) -> std::path::PathBuf {
            self.0.path().join("guest")
        }
    }

    impl Drop for SmallDisk {
        fn drop(&mut self) {
            let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
        }
    }

    #[test]
    fn journal_stays_writable_on_a_full_disk() {
        let disk = SmallDisk::mount();
        let dir = disk.0.path().join("journal");
        let ballast = |dir: &Path| fs::metadata(dir.join("ballast")).unwrap().len();
        let (journal, _) = JournalStore::open(&dir, |_| true).unwrap();
        let (inputs_tx, mut inputs_rx) = mpsc::channel(1);
        let writer = JournalWriter::start(journal, inputs_tx).unwrap();
        let whole = ballast(&dir);
        for restarts in 1..=10 {
            disk.fill();
            writer.persist(restarted(restarts), None);
            let written = inputs_rx.blocking_recv();
            assert!(
                matches!(written, Some(LoopInput::Persisted(Ok(())))),
                "{restarts}: {written:?}"
            );
        }
        assert!((1..whole).contains(&ballast(&dir)), "the ballast must be partly used");

        while Ballast::of(&dir).release_chunk() {}
        disk.fill();
        writer.persist(restarted(11), None);
        // The pending write must complete once space is freed.
        fs::remove_file(disk.guest()).unwrap();
        assert!(matches!(inputs_rx.blocking_recv(), Some(LoopInput::Persisted(Ok(())))));
        assert_eq!(ballast(&dir), whole, "the ballast is restored");
        drop(writer);
        let (_, found) = JournalStore::open(&dir, |_| true).unwrap();
        assert_eq!(found.counts[&desired_vm(1).id].restarts, 11);
    }

    /// A journal write must complete even while the runtime's only blocking thread is busy.
    #[test]
    fn the_journal_waits_for_no_other_work_on_the_disk() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        let (release_tx, release_rx) = channel::<()>();
        runtime.unwrap().block_on(async {
            let busy = tokio::task::spawn_blocking(move || release_rx.recv());
            let dir = tempfile::tempdir().unwrap();
            let (journal, _) = JournalStore::open(dir.path(), |_| true).unwrap();
            let (inputs_tx, mut inputs_rx) = mpsc::channel(1);
            let writer = JournalWriter::start(journal, inputs_tx).unwrap();
            writer.persist(restarted(1), None);
            assert!(matches!(inputs_rx.recv().await, Some(LoopInput::Persisted(Ok(())))));
            drop(writer);
            JournalStore::open(dir.path(), |_| true)
                .expect("the journal's lock is released on drop");
            drop(release_tx);
            let _ = busy.await;
        });
    }
}
