//! Persistent reservations of a SCSI or NVMe device (SPC-4, 5.13; NVMe Base 2.0, 8.19).
//!
//! The device takes writes only over paths that have registered a key, and any registrant can remove
//! another's key. The type is "write exclusive, all registrants" for NVMe. For SCSI it is "write exclusive,
//! registrants only", as in `fence_scsi`. That would end if its holder unregistered, so no host ever does.

use std::collections::BTreeSet;
use std::io;
use std::process::Command;

use rustix::io::Errno;
use serde_json::Value;

use super::lun::Lun;
use crate::backend::helper;

/// Exit statuses from sg3_utils(8).
const ILLEGAL_REQUEST: i32 = 5;
const UNIT_ATTENTION: i32 = 6;
const INVALID_OPCODE: i32 = 9;
const CONFLICT: i32 = 24;
const NVME_REPORT: &str = "resv-report --eds --numd=16383 --output-format=json";
/// Each event, such as a lost registration, makes the device refuse one command.
const ATTENTIONS_MAX: u32 = 8;

/// The operations on a device's registrations. They block.
pub(super) trait Reservations: Sync {
    /// Returns all registered keys.
    fn keys(&self) -> io::Result<BTreeSet<u64>>;

    /// Registers `key` on every path that works, in place of any key that the path has.
    fn register(&self, key: u64) -> io::Result<()>;

    /// Makes the reservation, unless it exists. Fails with a [conflict](is_conflict) if a path cannot write.
    fn reserve(&self, key: u64) -> io::Result<()>;

    /// Removes the registrations of `victim`, and aborts its commands. It may fail if there are none.
    fn preempt(&self, key: u64, victim: u64) -> io::Result<()>;
}

/// Returns the error of a write or command that the reservation forbids.
pub(super) fn conflict() -> io::Error {
    Errno::BADE.into()
}

pub(super) fn is_conflict(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::BADE)
}

impl Reservations for Lun {
    fn keys(&self) -> io::Result<BTreeSet<u64>> {
        self.on_any_path(|path| match path.is_nvme() {
            true => parse_nvme_keys(&path.nvme(NVME_REPORT)?),
            false => parse_scsi_keys(&path.sg_persist("--in --read-keys")?),
        })
    }

    fn register(&self, key: u64) -> io::Result<()> {
        // Not every device can keep its registrations through a power failure.
        self.on_each_path(|path| match path.is_nvme() {
            true => {
                let set = |more| path.nvme(&format!("resv-register --nrkey={key} {more}"));
                let replace = || set("--rrega=2 --iekey");
                set("--rrega=0 --cptpl=3").or_else(|_| set("--rrega=0")).or_else(|_| replace())
            }
            false => {
                let set = |more| {
                    path.sg_persist(&format!("--out --register-ignore --param-sark={key:x} {more}"))
                };
                or_if_unsupported(set("--param-aptpl"), || set(""))
            }
        })
    }

    fn reserve(&self, key: u64) -> io::Result<()> {
        // Only one registrant can make the reservation. Linux's NVMe target refuses the others, whatever the type.
        if !self.is_reserved()? {
            let made = self.on_any_path(|path| match path.is_nvme() {
                true => path.nvme(&format!("resv-acquire --racqa=0 --rtype=5 --crkey={key}")),
                false => {
                    path.sg_persist(&format!("--out --reserve --prout-type=5 --param-rk={key:x}"))
                }
            });
            if !self.is_reserved()? {
                return made.and(Err(conflict()));
            }
        }
        if self.is_nvme() {
            return self.keys()?.contains(&key).then_some(()).ok_or_else(conflict);
        }
        // A WRITE (10) of no blocks changes nothing, but needs the right to write.
        self.on_each_path(|path| {
            path.sg_utility("sg_raw", "--readonly", "2a 00 00 00 00 00 00 00 00 00")
        })
    }

    fn preempt(&self, key: u64, victim: u64) -> io::Result<()> {
        self.on_any_path(|path| match path.is_nvme() {
            true => path
                .nvme(&format!("resv-acquire --racqa=2 --rtype=5 --crkey={key} --prkey={victim}")),
            false => {
                let keys = format!("--prout-type=5 --param-rk={key:x} --param-sark={victim:x}");
                let remove = |action| path.sg_persist(&format!("--out {action} {keys}"));
                // tgt 1.0.85 cannot abort.
                or_if_unsupported(remove("--preempt-abort"), || remove("--preempt"))
            }
        })
        .map(drop)
    }
}

impl Lun {
    /// Removes every registration, and the reservation of whatever type.
    pub(super) fn clear(&self) -> io::Result<()> {
        self.register(1)?;
        self.on_any_path(|path| match path.is_nvme() {
            true => path.nvme("resv-release --rrela=1 --crkey=1"),
            false => path.sg_persist("--out --clear --param-rk=1"),
        })
        .map(drop)
    }

    /// Whether the device has a reservation of our type.
    fn is_reserved(&self) -> io::Result<bool> {
        self.on_any_path(|path| match path.is_nvme() {
            true => Ok(serde_json::from_str::<Value>(&path.nvme(NVME_REPORT)?)?["rtype"] == 5),
            false => Ok(path
                .sg_persist("--in --read-reservation")?
                .contains("Write Exclusive, registrants only")),
        })
    }

    fn on_any_path<T>(&self, command: impl Fn(&Self) -> io::Result<T>) -> io::Result<T> {
        let first = Err(io::Error::other("no path to the device works"));
        self.paths().iter().fold(first, |result, path| result.or_else(|_| command(path)))
    }

    /// Succeeds if one path does, and no other has a conflict.
    fn on_each_path(&self, command: impl Fn(&Self) -> io::Result<String>) -> io::Result<()> {
        let mut result = Err(io::Error::other("no path to the device works"));
        for path in self.paths() {
            match command(&path) {
                Err(error) if is_conflict(&error) => return Err(error),
                outcome => result = result.or(outcome.map(drop)),
            }
        }
        result
    }

    fn sg_persist(&self, args: &str) -> io::Result<String> {
        // udev would examine the device each time that it is closed after writing.
        self.sg_utility("sg_persist", &format!("--no-inquiry --readonly {args}"), "")
    }

    /// Runs `program` with the device between `options` and `operands`.
    fn sg_utility(&self, program: &str, options: &str, operands: &str) -> io::Result<String> {
        let mut attentions = 0;
        loop {
            let mut command = Command::new(program);
            command
                .args(options.split_whitespace())
                .arg(self.device())
                .args(operands.split_whitespace());
            let output = helper::output("sg3-utils", &mut command)?;
            match output.status.code() {
                Some(UNIT_ATTENTION) if attentions < ATTENTIONS_MAX => attentions += 1,
                Some(CONFLICT) => return Err(conflict()),
                Some(ILLEGAL_REQUEST | INVALID_OPCODE) => return Err(unsupported()),
                _ => return novacron_process::stdout(output),
            }
        }
    }

    fn nvme(&self, args: &str) -> io::Result<String> {
        let mut command = Command::new("nvme");
        let output =
            helper::output("nvme-cli", command.args(args.split_whitespace()).arg(self.device()))?;
        novacron_process::stdout(output).map_err(|error| match error.to_string() {
            text if text.contains("Reservation Conflict") => conflict(),
            text if text.contains("Invalid Command Opcode") => unsupported(),
            _ => error,
        })
    }
}

fn unsupported() -> io::Error {
    let text = "the device has no persistent reservations, so no host could be fenced; enable them on the storage";
    io::Error::new(io::ErrorKind::Unsupported, text)
}

fn or_if_unsupported(
    result: io::Result<String>,
    other: impl FnOnce() -> io::Result<String>,
) -> io::Result<String> {
    result.or_else(
        |error| if error.kind() == io::ErrorKind::Unsupported { other() } else { Err(error) },
    )
}

/// A key that is missed would count as fenced, so the number of keys is checked.
fn complete(keys: Vec<u64>, count: Option<u64>) -> io::Result<BTreeSet<u64>> {
    match count == Some(keys.len() as u64) {
        true => Ok(BTreeSet::from_iter(keys)),
        false => Err(io::Error::other("cannot read all of the device's registrations")),
    }
}

fn parse_scsi_keys(text: &str) -> io::Result<BTreeSet<u64>> {
    let keys =
        text.lines().filter_map(|it| u64::from_str_radix(it.trim().strip_prefix("0x")?, 16).ok());
    let count =
        match text.split_once(" registered reservation key").and_then(|it| it.0.rsplit(' ').next())
        {
            Some("NO") => Some(0),
            word => word.and_then(|it| it.parse().ok()),
        };
    complete(keys.collect(), count)
}

fn parse_nvme_keys(json: &str) -> io::Result<BTreeSet<u64>> {
    let report: Value = serde_json::from_str(json)?;
    let keys =
        report["regctlext"].as_array().into_iter().flatten().filter_map(|it| it["rkey"].as_u64());
    complete(keys.collect(), report["regctl"].as_u64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_keys_that_is_cut_short_is_an_error() {
        let list = |count| {
            format!(
                "  PR generation=0x2, {count} registered reservation keys follow:\n    0xa1\n    0xa1\n"
            )
        };
        assert_eq!(parse_scsi_keys(&list(2)).unwrap(), BTreeSet::from([0xa1]));
        assert!(parse_scsi_keys(&list(3)).is_err() && parse_scsi_keys("").is_err());
        let none = "  PR generation=0x0, there are NO registered reservation keys\n";
        assert_eq!(parse_scsi_keys(none).unwrap(), BTreeSet::new());
        assert!(parse_nvme_keys(r#"{"regctl": 2, "regctlext": [{"rkey": 1}]}"#).is_err());
    }
}
