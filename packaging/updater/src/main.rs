//! `novacron-updater`: the privileged service that installs and rolls back packages.
//!
//! It is separate from the daemons, and no upgrade replaces it, so a broken release cannot break
//! its own rollback. Its callers can install only signed, newer packages, undo the latest
//! installation, install the updates from the machine's own apt sources, and reboot the machine.

mod apt;
mod dpkg;
mod system;
mod update;

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use novacron_protocol::wire::upgrade::{
    NodeAction, PACKAGE_BYTES_MAX, UPDATER_SOCKET, UpdateStatus, UpdaterRequest, UpgradeComponent,
};
use sd_notify::NotifyState;

use crate::dpkg::Dpkg;
use crate::system::SystemUpdater;
use crate::update::{PackageUpdater, TICK};

const REQUEST_BYTES_MAX: u64 = 64 << 10;
const SOCKET_TIMEOUT: Duration = Duration::from_secs(30);

/// Install and roll back signed NovaCron packages for `novacron upgrade`
#[derive(Debug, Parser)]
#[command(name = "novacron-updater", version)]
struct Arguments {
    /// Manage the system in this directory
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let dpkg = Dpkg::new(std::path::absolute(novacron_manual::parse::<Arguments>().root)?);
    let agent = PackageUpdater::open(&dpkg, UpgradeComponent::Agent)?;
    let member = PackageUpdater::open(&dpkg, UpgradeComponent::ControlPlane)?;
    let system = SystemUpdater::open(&dpkg)?;
    let socket = dpkg.path(UPDATER_SOCKET);
    let listener = listen(&socket).with_context(|| format!("cannot bind {}", socket.display()))?;
    sd_notify::notify(&[NotifyState::Ready]).context("cannot notify systemd")?;
    let (agent, member, system) = (&agent, &member, &system);
    thread::scope(|scope| {
        scope.spawn(|| system.run());
        // One thread runs dpkg for both packages, because dpkg locks its database.
        scope.spawn(|| {
            loop {
                agent.work();
                member.work();
                thread::sleep(TICK);
            }
        });
        for stream in listener.incoming().flatten() {
            scope.spawn(move || {
                let response =
                    serve(&stream, agent, member, system).map_err(|error| format!("{error:#}"));
                // The caller repeats its request if the response is lost.
                let _ = (&stream).write_all(&serde_json::to_vec(&response).unwrap_or_default());
            });
        }
    });
    Ok(())
}

fn listen(socket: &Path) -> std::io::Result<UnixListener> {
    fs::create_dir_all(socket.with_file_name(""))?;
    if UnixStream::connect(socket).is_err() {
        let _ = fs::remove_file(socket);
    }
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}

fn serve(
    stream: &UnixStream,
    agent: &PackageUpdater<'_>,
    member: &PackageUpdater<'_>,
    system: &SystemUpdater<'_>,
) -> anyhow::Result<UpdateStatus> {
    stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    let (mut reader, mut line, mut package) = (BufReader::new(stream), String::new(), Vec::new());
    (&mut reader).take(REQUEST_BYTES_MAX).read_line(&mut line)?;
    let UpdaterRequest { component, request } =
        serde_json::from_str(&line).context("novacron-updater cannot read the request")?;
    reader.take(PACKAGE_BYTES_MAX).read_to_end(&mut package)?;
    if system.takes(&request) {
        return system.handle(&request);
    }
    if matches!(request.action, NodeAction::Stage { .. } | NodeAction::Reboot) {
        system.ensure_idle()?;
    }
    match component {
        UpgradeComponent::Agent => agent.handle(&request, &package),
        UpgradeComponent::ControlPlane => member.handle(&request, &package),
    }
}
