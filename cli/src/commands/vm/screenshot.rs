//! `novacron vm screenshot`: saves a guest's display as a PNG file.

use std::fs;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::time::Duration;

use novacron_api::vm::VmView;
use novacron_client::ApiRequest;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::resolve;

/// Extra time allowed for the host to capture the display.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(50);

pub(super) fn take(invocation: &Invocation, vm: &str, file: Option<PathBuf>) -> CliResult {
    let client = invocation.client()?;
    let vm = resolve::find::<VmView>(client, vm)?;
    let file = file.unwrap_or_else(|| PathBuf::from(format!("{}.png", vm.view.meta.name)));
    let is_standard = file.as_os_str() == "-";
    if is_standard && io::stdout().is_terminal() {
        let failure = CliError::new("cannot write a PNG file to a terminal");
        return Err(failure.hint("name a file instead of `-`"));
    }
    let target = format!("/vms/{}/screenshot", vm.view.meta.id);
    let request = ApiRequest::get(&target).accept("image/png, application/problem+json");
    let png = client.execute(&request.extend_timeout(CAPTURE_TIMEOUT))?.body;
    if is_standard {
        return invocation.output.bytes(&png);
    }
    fs::write(&file, png)
        .map_err(|error| CliError::new(format!("cannot write {}: {error}", file.display())))?;
    let render =
        || Ok(format!("saved a screenshot of {} to {}\n", vm.view.meta.name, file.display()));
    invocation.output.show(&vm.value, render)
}
