//! The QEMU of one guest, spoken to in its own protocol (QMP) where libvirt has no call.
//!
//! Nothing here changes what libvirt keeps of a domain. It notes the domain as tainted all the same, until it is off.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use virt::domain::Domain;

use super::CallError;

/// Of a domain that is on.
pub(super) struct Qemu<'a>(pub(super) &'a Domain);

/// That of the process, which may be older than what is installed by now.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Version {
    major: u32,
    minor: u32,
    micro: u32,
}

#[derive(Debug, Deserialize)]
struct BlockJob {
    #[serde(rename = "type")]
    kind: String,
    device: String,
    len: u64,
    ready: bool,
}

impl Qemu<'_> {
    pub(super) fn version(&self) -> Result<Version, CallError> {
        #[derive(Deserialize)]
        struct Versions {
            qemu: Version,
        }
        self.ask("query-version", &json!({})).map(|all: Versions| all.qemu)
    }

    /// How many mirrors have looked through their disk. Only then do they say how much there is to copy.
    pub(super) fn mirrors_begun(&self) -> Result<usize, CallError> {
        Ok(self.mirrors()?.filter(|job| job.len > 0 || job.ready).count())
    }

    /// From now on a write to a disk that is mirrored ends when its copy has it too.
    pub(super) fn write_through(&self) -> Result<(), CallError> {
        let version @ Version { major, minor, micro } = self.version()?;
        if !version.writes_through() {
            let why = format!(
                "QEMU {major}.{minor}.{micro} cannot safely have its writes wait for the copy"
            );
            return Err(CallError::Refused(why));
        }
        self.mirrors()?.try_for_each(|job| {
            let change =
                json!({ "id": job.device, "type": "mirror", "copy-mode": "write-blocking" });
            self.ask::<Value>("block-job-change", &change).map(drop)
        })
    }

    /// libvirt resumes no guest that it is sending; it hears of this by an event.
    pub(super) fn resume(&self) -> Result<(), CallError> {
        self.ask::<Value>("cont", &json!({})).map(drop)
    }

    /// Takes a snapshot out of each of the guest's disks that has it. libvirt has to be told.
    pub(super) fn delete_snapshot(&self, name: &str) -> Result<(), CallError> {
        let line = json!({ "command-line": format!("delvm {name}") });
        match self.ask::<String>("human-monitor-command", &line)?.trim() {
            "" => Ok(()),
            complaint => Err(CallError::Refused(complaint.to_owned())),
        }
    }

    fn mirrors(&self) -> Result<impl Iterator<Item = BlockJob>, CallError> {
        let jobs: Vec<BlockJob> = self.ask("query-block-jobs", &json!({}))?;
        Ok(jobs.into_iter().filter(|job| job.kind == "mirror"))
    }

    fn ask<T: DeserializeOwned>(&self, command: &str, arguments: &Value) -> Result<T, CallError> {
        #[derive(Deserialize)]
        struct Success<T> {
            r#return: T,
        }
        let request = json!({ "execute": command, "arguments": arguments });
        let answer = self.0.qemu_monitor_command(&request.to_string(), 0)?;
        let refused = |_| CallError::Refused(format!("QEMU answers {command} with {answer}"));
        serde_json::from_str(&answer).map(|it: Success<T>| it.r#return).map_err(refused)
    }
}

impl Version {
    /// Whether a mirror misses what the guest writes to new places while it begins: QEMU's issue 3273, mended by its
    /// change "mirror: Fix missed dirty bitmap writes during startup".
    pub(super) fn misses_early_writes(self) -> bool {
        matches!(
            (self.major, self.minor, self.micro),
            (8 | 9, ..) | (10, 0, ..9) | (10, 1, ..5) | (10, 2, ..2)
        )
    }

    /// 8.2 is the first that can change a mirror. Some later ones then crash on a short run of zeros, until QEMU's
    /// change "block/mirror: check range when setting zero bitmap for sync write".
    fn writes_through(self) -> bool {
        !matches!(
            (self.major, self.minor, self.micro),
            (..8, ..) | (8, ..2, _) | (10, 1, ..5) | (10, 2, ..2)
        )
    }
}
