//! Tells what `novacron host move` means for HA VMs.

use novacron_api::search::VmSearchResult;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output;

/// Names the unprotected HA VMs among the first 1,000 VMs of the `former` and the `new` site.
pub(super) fn note_unprotected(invocation: &Invocation, former: &str, new: &str) -> CliResult {
    let client = invocation.client()?;
    for site in [former, new].into_iter().filter(|_| former != new) {
        let target = format!("/vm-search?all_projects=true&limit=1000&site={site}");
        // The move has succeeded, so a failed search must not fail the command.
        let Ok(found) = client.get::<VmSearchResult>(&target) else { continue };
        for vm in &found.view.items {
            if let Some(cause) = &vm.unprotected {
                output::note(&format!("HA VM {} is unprotected: {cause}", vm.meta.name));
            }
        }
    }
    Ok(())
}
