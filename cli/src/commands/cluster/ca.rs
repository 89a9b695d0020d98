//! `novacron cluster ca` and `novacron cluster rotate-ca`.

use novacron_api::identity::ca::{CaView, RotateCa};
use novacron_client::JsonResponse;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Tone};
use crate::{output, wait};

/// Maximum number of node names on one line of output.
const NAMES_MAX: usize = 10;

pub(super) fn show(invocation: &Invocation, save: bool) -> CliResult {
    let ca = invocation.client()?.get::<CaView>("/cluster/ca")?;
    if save {
        invocation.save_ca(&ca.view.ca_pem)?;
    }
    print(invocation, &ca)
}

pub(super) fn rotate(invocation: &Invocation, request: RotateCa, detach: bool) -> CliResult {
    let client = invocation.client()?;
    let mut ca: JsonResponse<CaView> = client.post("/cluster/rotate-ca", &request)?;
    if detach {
        return print(invocation, &ca);
    }
    wait::until_done(client, ca.view.operation.as_ref())?;
    ca = client.get("/cluster/ca")?;
    // Only warn, because an error would invite a second rotation.
    if let Err(error) = invocation.save_ca(&ca.view.ca_pem) {
        output::warn([format!("the context file still trusts the old CA: {error}")]);
    }
    output::note(
        "the CA is replaced; take a new backup, and have other users run `novacron cluster ca --save`",
    );
    print(invocation, &ca)
}

fn print(invocation: &Invocation, ca: &JsonResponse<CaView>) -> CliResult {
    let CaView { generation, phase, waiting_for, absent_hosts, .. } = &ca.view;
    let mut fields = Fields::default();
    fields.push("generation", Cell::new(generation)).push("phase", Cell::new(phase));
    for (label, nodes) in
        [("waiting for", names(waiting_for)), ("absent hosts", names(absent_hosts))]
    {
        if !nodes.is_empty() {
            fields.push(label, Cell::toned(nodes, Tone::Warn));
        }
    }
    invocation.output.show(&ca.value, || Ok(invocation.output.fields(&fields)))
}

fn names(nodes: &[impl ToString]) -> String {
    let listed: Vec<String> = nodes.iter().take(NAMES_MAX).map(ToString::to_string).collect();
    match nodes.len() - listed.len() {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}
