//! One end of the link: a network namespace with an address on the link's device.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::namespace::NetNamespace;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::tun::Tun;

/// One end of the link: a network namespace with a loopback device and `link0`.
#[derive(Debug)]
pub struct LinkEnd {
    namespace: NetNamespace,
    handle: File,
    address: Ipv4Addr,
}

impl LinkEnd {
    /// Creates the network namespace, without the TUN device.
    pub(crate) fn create(namespace: &str, address: Ipv4Addr) -> Result<Self> {
        let namespace = NetNamespace::create(namespace)?;
        let path = format!("/run/netns/{}", namespace.name());
        let handle = File::open(&path).with_context(|| format!("open {path}"))?;
        Ok(Self { namespace, handle, address })
    }

    /// Creates and configures the TUN device.
    pub(crate) fn create_device(&self, device_mtu_bytes: usize) -> Result<Tun> {
        let tun = self.enter(|| -> Result<Tun> {
            for (name, value) in SETTINGS {
                // Skip sysctls for features that this kernel lacks.
                if fs::metadata(name).is_ok() {
                    fs::write(name, value).with_context(|| format!("set {name}"))?;
                }
            }
            Tun::create(DEVICE).context("create a TUN device")
        })??;
        self.add_address(self.address)?;
        let (mtu, queue) = (device_mtu_bytes.to_string(), DEVICE_QUEUE_PACKETS.to_string());
        self.namespace.ip(&["link", "set", DEVICE, "mtu", &mtu, "txqueuelen", &queue, "up"])?;
        Ok(tun)
    }

    /// Returns the initial IPv4 address of this end of the link.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Network namespace name, as listed by `ip netns`.
    pub fn name(&self) -> &str {
        self.namespace.name()
    }

    /// Runs `ip <args>` in this network namespace and returns its output.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn ip(&self, args: &[&str]) -> Result<String> {
        self.namespace.ip(args)
    }

    /// Adds an address to the device, simulating a second interface.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn add_address(&self, address: Ipv4Addr) -> Result<()> {
        self.ip(&["addr", "add", &format!("{address}/24"), "dev", DEVICE]).map(drop)
    }

    /// Removes an address, simulating the loss of an interface.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn remove_address(&self, address: Ipv4Addr) -> Result<()> {
        self.ip(&["addr", "del", &format!("{address}/24"), "dev", DEVICE]).map(drop)
    }

    /// Builds a command that runs in this network namespace. Dropping the emulator kills the
    /// process.
    pub fn command(&self, program: &str) -> Command {
        let entry = self.namespace.entry();
        let mut command = Command::new(&entry[0]);
        command.args(&entry[1..]).arg(program);
        command
    }

    /// Runs `work` on a thread in this network namespace and waits for it. Sockets that it creates
    /// stay in the namespace when other threads use them.
    ///
    /// # Errors
    /// If `setns` fails.
    pub fn enter<R: Send>(&self, work: impl FnOnce() -> R + Send) -> Result<R> {
        thread::scope(|scope| {
            let inside = scope.spawn(|| self.join_thread().map(|()| work()));
            match inside.join() {
                Ok(result) => result,
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })
    }

    /// Permanently moves the calling thread, such as a Tokio worker, into this network namespace.
    ///
    /// # Errors
    /// If `setns` fails or the caller is the main thread. The main thread's child processes would
    /// inherit the network namespace and be killed when it is removed.
    pub fn join_thread(&self) -> Result<()> {
        let is_main = rustix::thread::gettid() == rustix::process::getpid();
        ensure!(!is_main, "the main thread must not enter the link's network namespace");
        move_into_link_name_space(self.handle.as_fd(), Some(LinkNameSpaceType::Network))
            .context("enter a network namespace")
    }

    /// Counts packets that the kernel dropped before the emulator read them. Nonzero means that the
    /// machine is too slow.
    ///
    /// # Errors
    /// If the device statistics cannot be read.
    pub fn overrun(&self) -> Result<u64> {
        let table = self.enter(|| fs::read_to_string("/proc/thread-self/net/dev"))??;
        overrun_in(&table).context("find the link's device in /proc/thread-self/net/dev")
    }

    pub(crate) fn remove(&self) -> Result<()> {
        self.namespace.remove()
    }
}

/// Parses the link device's transmit drop counter from `/proc/net/dev`.
fn overrun_in(table: &str) -> Option<u64> {
    let fields = table.lines().find_map(|line| line.trim().strip_prefix(DEVICE)?.strip_prefix(':'));
    fields?.split_whitespace().nth(11)?.parse().ok()
}

const DEVICE: &str = "link0";
/// Transmit queue length of the TUN device. Absorbs a one-second stall of the emulator, so that
/// packets are dropped only by the emulated queue and not by the kernel.
const DEVICE_QUEUE_PACKETS: u32 = 20_000;
const SETTINGS: [(&str, &str); 5] = [
    // Keep secondary addresses when the primary address is removed.
    ("/proc/sys/net/ipv4/conf/all/promote_secondaries", "1"),
    // Disable IPv6, because neighbour discovery would add unrelated traffic.
    ("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1"),
    ("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1"),
    // 500 Mbit/s at 300 ms RTT keeps 19 MB in flight, and TCP needs buffers three times that size.
    // The default buffers would limit throughput before congestion control does.
    ("/proc/sys/net/ipv4/tcp_rmem", "4096 131072 134217728"),
    ("/proc/sys/net/ipv4/tcp_wmem", "4096 131072 134217728"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_transmit_drops() {
        let table = "Inter-|   Receive  |  Transmit\n face |bytes packets errs drop fifo frame \
                     compressed multicast|bytes packets errs drop fifo colls carrier compressed\n\
                     \x20   lo:  1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\n\
                     \x20link0: 1 2 3 4 5 6 7 8 9 10 11 42 13 14 15 16\n";
        assert_eq!(overrun_in(table), Some(42));
        assert_eq!(overrun_in("link0 down"), None);
    }
}
