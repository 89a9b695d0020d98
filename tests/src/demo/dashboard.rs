//! The dashboard part of the demo: example resources, and access from the user's browser.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::lab::{Lab, binaries, process};

/// Creates example projects and VMs through the CLI script `wrapper`.
pub(super) fn populate(lab: &Lab, wrapper: &Path) -> Result<()> {
    let mut command = Command::new(script("populate.sh"));
    command.arg(wrapper).arg(lab.binaries.guest_cache());
    process::output(process::without_our_variables(&mut command)).map(drop)
}

/// Forwards a loopback port to the first member, and returns instructions for logging in.
/// `cli` is the command with which the user runs the CLI.
pub(super) fn publish(lab: &Lab, cli: &str) -> Result<String> {
    let mut forward = Command::new("node");
    forward.arg(script("forward.mjs")).args([lab.plan.name.as_str(), "1", PREFERRED_PORT]);
    let port: u16 = process::output(&mut forward)?.trim().parse()?;
    let url = format!("https://localhost:{port}");
    let link = lab.cli().run(&["dashboard", "--url", &url])?;
    Ok(format!(
        "Open the dashboard with this link, which logs you in once:\n\n    \
         {link}\n\n\
         The demo has its own CA, so accept the browser's certificate warning.\n\
         Over SSH, first run on your own machine: ssh -N -L {port}:127.0.0.1:{port} THIS_MACHINE\n\
         For a new link: {cli} dashboard --url {url}",
        link = link.trim(),
    ))
}

fn script(name: &str) -> PathBuf {
    binaries::workspace().join("tests/scripts/lab").join(name)
}

/// Differs from the API's default port, which an installed member may need.
const PREFERRED_PORT: &str = "7443";
