//! What passes between an owner and the shell.

use std::sync::Arc;

use novacron_protocol::Generation;
use novacron_protocol::vm::{DesiredVm, ErrandTask};

/// What an owner asks the shell to do. Every task but an errand is safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// Have the files of the image, and the VM's own disk and directory. Never replaces a disk.
    Prepare(Arc<DesiredVm>),
    /// Define the domain from this, or define it anew.
    Define(Arc<DesiredVm>),
    Start,
    /// Press the power button; done when it is pressed.
    Shutdown,
    /// Force off; done when the domain is off.
    Destroy,
    /// Undefine the domain, if there is one, and remove the VM's own files, but for the disks that are to stay.
    Remove(Arc<DesiredVm>),
    /// Send the guest to where its motion says. Done when it has left; refused, with the reason, when
    /// it is certain that it stayed.
    Leave(Arc<DesiredVm>),
    /// Tell the host that the VM has gone to that it is its own.
    Tell(Arc<DesiredVm>),
    /// Let the paused guest run on.
    Resume,
    /// Have the guest stay in memory and not execute.
    Pause,
    /// Do what is done once.
    Errand(ErrandTask, Arc<DesiredVm>),
}

impl Task {
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Prepare(_) => "prepare",
            Self::Define(_) => "define",
            Self::Start => "start",
            Self::Shutdown => "shutdown",
            Self::Destroy => "destroy",
            Self::Remove(_) => "remove",
            Self::Leave(_) => "leave",
            Self::Tell(_) => "tell",
            Self::Resume => "resume",
            Self::Pause => "pause",
            Self::Errand(..) => "errand",
        }
    }
}

/// How a task ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The domain is as it was once, when its definition was of this revision.
    Reverted(Generation),
    /// It cannot work as asked.
    Refused(String),
    /// Something that it needs is not to be had at the moment.
    Unavailable(String),
    /// The domain is not there any more.
    NotFound,
    /// The hypervisor does not answer; what became of the task is not known.
    Unreachable,
    /// It was given up because [`Action::Abandon`](crate::Action::Abandon) asked for that.
    Abandoned,
}
