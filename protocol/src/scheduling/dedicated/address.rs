//! Linux's notations for sets of CPUs and for PCI addresses.

use std::fmt;
use std::str::FromStr;

use crate::limits::CPUS_PER_HOST_MAX;
use crate::types::repr::serde_as_text;

/// Error parsing a [`CpuSet`] or [`HostPciAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HostAddressError {
    #[error("expected ascending CPU numbers below {CPUS_PER_HOST_MAX}, such as 2-7,10")]
    CpuSet,
    #[error("expected a PCI address such as 0000:3b:00.0")]
    Pci,
}

/// A set of host CPUs, written like `2-7,10`; see "List format" in cpuset(7). It is stored as
/// ranges, so that a short text cannot take much memory.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CpuSet(Vec<(u16, u16)>);

impl CpuSet {
    /// Iterates over the CPU numbers in ascending order.
    pub fn cpus(&self) -> impl Iterator<Item = u16> {
        self.0.iter().flat_map(|(first, last)| *first..=*last)
    }

    pub fn count(&self) -> u32 {
        self.0.iter().map(|(first, last)| u32::from(last - first) + 1).sum()
    }

    pub fn contains(&self, cpu: u16) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&cpu))
    }

    fn push(&mut self, first: u16, last: u16) {
        match self.0.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last,
            _ => self.0.push((first, last)),
        }
    }
}

impl FromIterator<u16> for CpuSet {
    fn from_iter<I: IntoIterator<Item = u16>>(cpus: I) -> Self {
        let (mut set, mut cpus) = (Self::default(), Vec::from_iter(cpus));
        cpus.sort_unstable();
        for cpu in cpus {
            set.push(cpu, cpu);
        }
        set
    }
}

impl FromStr for CpuSet {
    type Err = HostAddressError;

    fn from_str(text: &str) -> Result<Self, HostAddressError> {
        let number = |text: &str| text.parse::<u16>().map_err(|_| HostAddressError::CpuSet);
        let mut set = Self::default();
        for range in text.split_terminator(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (first, last) = (number(first)?, number(last)?);
            let ascends = first <= last && set.0.last().is_none_or(|(_, end)| *end < first);
            if !ascends || usize::from(last) >= CPUS_PER_HOST_MAX {
                return Err(HostAddressError::CpuSet);
            }
            set.push(first, last);
        }
        Ok(set)
    }
}

impl fmt::Display for CpuSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            write!(f, "{}{first}", if at == 0 { "" } else { "," })?;
            if first != last {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

serde_as_text!(CpuSet);

/// The address of a PCI function on a host, written like `0000:3b:00.0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPciAddress {
    pub domain: u32,
    pub bus: u8,
    pub slot: u8,
    pub function: u8,
}

impl FromStr for HostPciAddress {
    type Err = HostAddressError;

    fn from_str(text: &str) -> Result<Self, HostAddressError> {
        let field = |text, max| u8::from_str_radix(text, 16).ok().filter(|value| *value <= max);
        let parse = || {
            let (domain, rest) = text.split_once(':')?;
            let (bus, rest) = rest.split_once(':')?;
            let (slot, function) = rest.split_once('.')?;
            Some(Self {
                domain: u32::from_str_radix(domain, 16).ok()?,
                bus: field(bus, 0xff)?,
                slot: field(slot, 0x1f)?,
                function: field(function, 7)?,
            })
        };
        parse().ok_or(HostAddressError::Pci)
    }
}

impl fmt::Display for HostPciAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { domain, bus, slot, function } = self;
        write!(f, "{domain:04x}:{bus:02x}:{slot:02x}.{function}")
    }
}

serde_as_text!(HostPciAddress);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_sets_are_normalized_and_bounded() {
        let set: CpuSet = "0,1,2-3,8".parse().unwrap();
        assert_eq!((set.to_string().as_str(), set.count()), ("0-3,8", 5));
        assert_eq!(set, CpuSet::from_iter([8, 3, 2, 1, 1, 0]));
        assert_eq!("".parse(), Ok(CpuSet::default()));
        for bad in ["3-1", "1,1", "0-65535", "a", ",", "1-", "-1"] {
            assert!(bad.parse::<CpuSet>().is_err(), "{bad}");
        }
    }

    #[test]
    fn pci_addresses_round_trip_and_are_bounded() {
        for valid in ["0000:3b:1f.7", "10000:01:00.0"] {
            assert_eq!(valid.parse::<HostPciAddress>().unwrap().to_string(), valid);
        }
        for bad in ["3b:00.0", "0000:3b:20.0", "0000:3b:00.8", "../x", ""] {
            assert!(bad.parse::<HostPciAddress>().is_err(), "{bad}");
        }
    }
}
